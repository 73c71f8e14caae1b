"""`hydra-node doctor`: whether this machine is ready to take part, and what to do if not."""

from __future__ import annotations

import asyncio
import os
import shutil
import time
from collections.abc import Callable
from dataclasses import dataclass
from ipaddress import ip_address
from pathlib import Path
from typing import TYPE_CHECKING

import typer

from hydra_node.console import session
from hydra_node.console.options import (
    BootstrapOption,
    DataDirOption,
    DeploymentOption,
    JsonOption,
    KeystoreOption,
    ListenOption,
    RpcOption,
    WalletOption,
    home,
    keystore_dir,
    wallet_address,
)
from hydra_node.console.output import Output
from hydra_node.errors import HydraError

if TYPE_CHECKING:
    from hydra_node.chain.contracts.client import ChainClient
    from hydra_node.p2p.address import PeerAddress
    from hydra_node.p2p.node.peer import PeerNode

FREE_BYTES = 2 * 10**9
CLOCK_SECONDS = 120
GAS = 1_000_000
"""What some ten transactions take: docs/reference/gas.md."""


class UnhealthyError(HydraError):
    """A check failed."""


@dataclass(frozen=True, slots=True)
class Finding:
    """What one check found; `problem` is empty when all is well."""

    check: str
    found: str
    problem: str = ""


def doctor(
    rpc: RpcOption = "",
    deployment: DeploymentOption = None,
    keystore: KeystoreOption = None,
    data_dir: DataDirOption = None,
    bootstrap: BootstrapOption = [],
    listen: ListenOption = "",
    wallet: WalletOption = "me",
    as_json: JsonOption = False,
) -> None:
    """Check disk, keys, chain, clock, money, ports and peers; status 1 when something needs attention.

    Example: hydra-node doctor --listen 0.0.0.0:4001
    """
    findings = [
        checked("disk", lambda: disk(data_dir or home())),
        checked("keys", lambda: keys(keystore_dir(keystore))),
        *chain(rpc, deployment, keystore, wallet),
        *asyncio.run(network(listen, session.bootstrap(list(bootstrap)) or announced(rpc, deployment))),
    ]
    rows = [[each.check, not each.problem, each.found, each.problem] for each in findings]
    Output(as_json).table("doctor", ["check", "well", "found", "problem"], rows, "")
    if any(each.problem for each in findings):
        raise typer.Exit(1)


def checked(check: str, look: Callable[[], str]) -> Finding:
    """The finding of a check that says what it found or raises what is wrong."""
    try:
        return Finding(check, look())
    except (HydraError, OSError) as error:
        return Finding(check, "", str(error))


def disk(folder: Path) -> str:
    """Whether there is room where the node keeps its files."""
    existing = next(path for path in (folder, *folder.absolute().parents) if path.exists())
    if not existing.is_dir():
        raise UnhealthyError(f"{existing} is no folder", remedy="choose another with --data-dir or HYDRA_HOME")
    if not os.access(existing, os.W_OK):
        raise UnhealthyError(
            f"{existing} cannot be written to", remedy="choose another folder with --data-dir or HYDRA_HOME"
        )
    free = shutil.disk_usage(existing).free
    if free < FREE_BYTES:
        raise UnhealthyError(f"{free / 1e9:.1f} GB are free at {existing}", expected=f"{FREE_BYTES / 1e9:.0f} GB")
    return f"{free / 1e9:.0f} GB free at {existing}"


def keys(folder: Path) -> str:
    """Whether there is a wallet and all are whole and private."""
    from hydra_node.chain.wallet.keystore import WalletStore

    store = WalletStore(folder)
    names = [entry.name for entry in store.list()]
    if damaged := store.damaged():
        raise UnhealthyError(f"{damaged[0]} is no keystore", remedy="restore it from a copy, or move it away")
    if not names:
        raise UnhealthyError(f"no wallet in {folder}", remedy="run: hydra-node wallet new me")
    open_ones = [entry.path for entry in store.list() if os.name == "posix" and entry.path.stat().st_mode & 0o077]
    if open_ones:
        raise UnhealthyError(f"others can read {open_ones[0]}", remedy=f"run: chmod 600 {open_ones[0]}")
    return f"wallets: {', '.join(names)}"


def chain(rpc: str, deployment: Path | None, keystore: Path | None, wallet: str) -> list[Finding]:
    """Whether the chain answers and holds the contracts, its clock agrees with this machine's, the wallet has money."""
    from hydra_node.chain.rpc.clock import chain_time

    try:
        client = session.chain(rpc, deployment)
    except HydraError as error:
        return [Finding("chain", "", str(error))]
    found = f"chain {client.deployment.chain_id} answers, with {len(client.deployment.addresses)} contracts"
    return [
        Finding("chain", found),
        checked("clock", lambda: clock(time.time() - chain_time(client.rpc))),
        checked("money", lambda: money(client, wallet, wallet_address(keystore, wallet))),
    ]


def money(client: ChainClient, wallet: str, address: str) -> str:
    """Whether the wallet can pay for transactions, and has something to stake or to deposit."""
    from hydra_node.chain.amounts import format_coin, format_hydra
    from hydra_node.chain.tx.fees import market_fees

    tokens = client.token.balance_of(address)
    coin = int(client.rpc.request("eth_getBalance", address, "latest"), 16)
    enough = GAS * market_fees(client.rpc).limit
    found = f"{wallet} has {format_hydra(tokens)}, and {format_coin(coin)} for gas"
    if not tokens or coin < enough:
        raise UnhealthyError(
            found,
            expected=f"some HYDRA, and at least {format_coin(enough)} for gas",
            remedy=f"on a devnet run: hydra-node devnet fund {address}; elsewhere ask whoever runs the network",
        )
    return found


def announced(rpc: str, deployment: Path | None) -> list[str]:
    """The peers that are announced on chain; none if it cannot be asked, which another check tells."""
    from hydra_node.jobs import rendezvous

    try:
        return [str(address) for address in rendezvous.announced(session.chain(rpc, deployment))]
    except HydraError:
        return []


def clock(behind: float) -> str:
    """Whether the newest block is about as old as it should be; peers refuse records of a clock that is wrong."""
    if abs(behind) > CLOCK_SECONDS:
        raise UnhealthyError(
            f"the newest block is {abs(behind):.0f} s {'old' if behind > 0 else 'ahead of this clock'}",
            expected=f"at most {CLOCK_SECONDS} s",
            remedy="set this machine's clock, or look whether the chain makes blocks",
        )
    return f"within {abs(behind):.0f} s of the newest block"


async def network(listen: str, bootstrap: list[str]) -> list[Finding]:
    """Whether the port is free, and what the peers to start from say of it."""
    from hydra_node.host import listening, parse_listen
    from hydra_node.p2p.address import PeerAddress
    from hydra_node.p2p.identity import Identity
    from hydra_node.p2p.node.peer import NodeOptions, PeerNode

    try:
        start = [PeerAddress.parse(text) for text in bootstrap]
        host, port = parse_listen(listen or listening(address.host for address in start))
        async with PeerNode.start(Identity.generate(), host, port, options=NodeOptions(visiting=True)) as node:
            assert node.address is not None
            port_found = Finding("port", f"{node.address.host} port {node.address.port} can be used")
            return [port_found, *await _heard(node, start)]
    except HydraError as error:
        return [Finding("port", "", str(error))]


async def _heard(node: PeerNode, start: list[PeerAddress]) -> list[Finding]:
    """What the peers to start from say."""
    from hydra_node.p2p.errors import PeerError
    from hydra_node.p2p.node.reachability import Seen

    if not start:
        return [Finding("peers", "none is named to start from or announced on chain: this node would be the first")]
    answers = await asyncio.gather(*(node.seen_by(address) for address in start), return_exceptions=True)
    seen = [answer for answer in answers if isinstance(answer, Seen)]
    failures = [answer for answer in answers if isinstance(answer, PeerError)]
    found = f"{len(seen)} of {len(start)} answer"
    if not seen:
        return [Finding("peers", found, "; ".join(map(str, failures)))]
    assert node.address is not None
    if ip_address(node.address.host).is_loopback:
        return [Finding("peers", found), Finding("reachable", "from this machine only; see --listen")]
    reached = [answer.host for answer in seen if not answer.failure]
    if reached:
        return [Finding("peers", found), Finding("reachable", f"others dial it at {reached[0]}")]
    relays = sum(answer.relays for answer in seen)
    way = f"through a relay, of {relays}" if relays else ""
    why = f"{seen[0].failure}; open the port in router and firewall, TCP and UDP"
    return [Finding("peers", found), Finding("reachable", way, why)]

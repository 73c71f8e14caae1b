"""`hydra-node serve`: run a wallet's node in the foreground."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, Annotated
from urllib.parse import urlsplit

import typer

from hydra_node.chain.finality import LOCAL_CHAINS
from hydra_node.console import session
from hydra_node.console.node_options import NodeOptions
from hydra_node.console.options import (
    BootstrapOption,
    DataDirOption,
    DeploymentOption,
    JsonOption,
    KeystoreOption,
    ListenOption,
    PasswordFileOption,
    RpcOption,
    UploadLimitOption,
    WalletOption,
    positive_amount,
)
from hydra_node.console.output import Output

if TYPE_CHECKING:
    from hydra_node.chain.contracts.client import ChainClient
    from hydra_node.daemon.duties import Duties
    from hydra_node.host import Host

POLL_SECONDS = 1.0
DEVNET_GRACE_SECONDS = 30.0


def serve(
    unlock: Annotated[bool, typer.Option("--unlock", help="Unlock the wallet, to reveal data and claim.")] = False,
    until_idle: Annotated[bool, typer.Option("--until-idle", help="Exit when the wallet has no duty left.")] = False,
    wallet: WalletOption = "me",
    keystore: KeystoreOption = None,
    password_file: PasswordFileOption = None,
    listen: ListenOption = "",
    data_dir: DataDirOption = None,
    bootstrap: BootstrapOption = [],
    upload_limit: UploadLimitOption = None,
    relay_limit: Annotated[
        float, typer.Option("--relay-limit", min=0, help="Maximum rate for relaying other peers' traffic, in MB/s.")
    ] = 2.0,
    min_stake: Annotated[
        str, typer.Option("--min-stake", help='Reject peers with less than this stake, such as "100 HYDRA".')
    ] = "",
    rpc: RpcOption = "",
    deployment: DeploymentOption = None,
    as_json: JsonOption = False,
) -> None:
    """Run a wallet's node in the foreground.

    Serves pinned content and the keys of sealed data, relays for peers, and pins the models of the wallet's jobs. It
    needs no wallet or chain to be a bootstrap peer. While a trainer of the same wallet runs, it stands by.

    Example: hydra-node serve --listen 127.0.0.1:4001
    """
    from hydra_node.daemon.election import Candidate
    from hydra_node.daemon.registry import Rank, register
    from hydra_node.p2p.node.peer import NodeOptions as PeerOptions
    from hydra_node.p2p.tasks import TaskOwner
    from hydra_node.p2p.transport.manager import TransportOptions

    node = NodeOptions(
        wallet, rpc, deployment, keystore, password_file, data_dir, tuple(bootstrap), listen, upload_limit
    )
    on_chain = rpc or min_stake or until_idle or session.read_devnet()
    client = node.client() if unlock else session.open_chain(rpc, deployment) if on_chain else None
    gate = None
    if client and min_stake:
        from hydra_node.jobs.stake_gate import StakeGate

        gate = StakeGate(client, positive_amount(min_stake))
    options = PeerOptions(TransportOptions(admit=gate.admits if gate else None), relay_limit=relay_limit * 1e6)
    current: list[Duties] = []

    @contextlib.asynccontextmanager
    async def start() -> AsyncIterator[Host]:
        async with node.node(client, options, on_duties=current.append) as host:
            address = str(host.address)
            Output(as_json).event("serving", f"serving at {address}", address=address, data_dir=str(node.folder))
            yield host
        current.clear()

    async def main() -> None:
        with register(node.folder, Rank.SERVICE, unlocked=unlock) as me:
            me.update(until_idle=until_idle)
            async with contextlib.AsyncExitStack() as stack:
                await stack.enter_async_context(Candidate(node.folder, me, start).standing())
                if gate:
                    stack.push_async_callback((tasks := TaskOwner()).close)
                    tasks.start(gate.run())
                while True:
                    await asyncio.sleep(POLL_SECONDS)
                    if until_idle and client and any(is_finished(each, client, rpc) for each in current):
                        return

    session.run(main())


def is_finished(duties: Duties, client: ChainClient, rpc: str) -> bool:
    """Return whether no duty is left, or a devnet on this machine has stopped. Any other outage is waited out."""
    loopback = not rpc or urlsplit(rpc).hostname in {"127.0.0.1", "::1", "localhost"}
    stopped = 0 < duties.delayed_at < time.monotonic() - DEVNET_GRACE_SECONDS
    return duties.idle or (stopped and loopback and client.deployment.chain_id in LOCAL_CHAINS)

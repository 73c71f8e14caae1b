"""`hydra-node node`: run and inspect a wallet's node."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import deque
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated
from urllib.parse import urlsplit

import typer

from hydra_node.chain.finality import LOCAL_CHAINS
from hydra_node.cli.console import background, session
from hydra_node.cli.console.account_options import AccountOptions
from hydra_node.cli.console.groups import Commands
from hydra_node.cli.console.node_options import DataDirOption, NodeOptions, StoreOptions
from hydra_node.cli.console.options import check_positive, positive_amount
from hydra_node.cli.console.output import Output
from hydra_node.errors import HydraError
from hydra_node.p2p.tasks import TaskOwner

if TYPE_CHECKING:
    from hydra_node.chain.contracts.client import ChainClient
    from hydra_node.cli.daemon.duties import Duties
    from hydra_node.p2p.host import Host

app = Commands(no_args_is_help=True, help="Manage the node that serves a wallet's jobs and claims its rewards.")


POLL_SECONDS = 1.0
DEVNET_GRACE_SECONDS = 30.0


@dataclass(frozen=True, kw_only=True)
class ServiceOptions:
    """The options that say what a node does for its wallet and for peers."""

    locked: Annotated[
        bool, typer.Option("--locked", help="Leave the wallet locked. The node then cannot reveal data or claim.")
    ] = False
    until_idle: Annotated[bool, typer.Option("--until-idle", help="Exit when the wallet has no duty left.")] = False
    relay_limit: Annotated[
        float, typer.Option(min=0, help="Maximum rate for relaying other peers' traffic, in MB/s.")
    ] = 2.0
    min_stake: Annotated[str, typer.Option(help="Reject peers with less than this stake, such as 100.")] = ""


@app.command()
def start(
    foreground: Annotated[bool, typer.Option("--foreground", help="Run in this terminal, until Ctrl-C.")] = False,
    *,
    service: ServiceOptions,
    node: NodeOptions,
    output: Output,
) -> None:
    """Run a wallet's node, in the background until `node stop`.

    Serves pinned content and the keys of sealed data, relays for peers, pins the models of the wallet's jobs and claims
    its rewards. While a trainer of the same wallet runs, it stands by. With --locked, it needs no wallet or chain and
    can be a bootstrap peer.

    Example: hydra-node node start --foreground --locked --listen 127.0.0.1:4001
    """
    # A wrong password, endpoint or amount is reported here, not in the background node's log.
    check_positive(service.min_stake)
    client = None
    daemon = foreground and not service.until_idle  # the latter must notice that a devnet has stopped
    if not service.locked:
        client = node.client(daemon=daemon)
    elif node.rpc or service.min_stake or service.until_idle or session.read_devnet():
        client = node.reader(daemon=daemon)
    min_stake = positive_amount(service.min_stake, client.currency) if client and service.min_stake else 0
    if foreground:
        session.run(_serve(node, service, client, min_stake, output), daemon=client)
        return

    background.stop(node.folder, background.START_SECONDS, only_on_demand=True)
    record = background.running(node.folder)
    if record:
        text = f"the node already runs as process {record.pid}, with its own options; see: {node.status_command}"
    else:
        arguments = [f"--relay-limit={service.relay_limit}", f"--min-stake={service.min_stake}"]
        if service.until_idle:
            arguments.append("--until-idle")
        record = background.start(node, arguments, unlock=not service.locked)
        text = f"the node runs as process {record.pid}; see: {node.status_command}"
    output.event("node_started", text, pid=record.pid)


async def _serve(
    node: NodeOptions, service: ServiceOptions, client: ChainClient | None, min_stake: int, output: Output
) -> None:
    """Run the node whenever no trainer or validator does. `min_stake` is the wei that peers must have staked."""
    from hydra_node.cli.daemon.election import Candidate
    from hydra_node.cli.daemon.registry import Rank, register
    from hydra_node.p2p.node.peer import NodeOptions as PeerOptions
    from hydra_node.p2p.transport.manager import TransportOptions

    gate = None
    if client and min_stake:
        from hydra_node.protocol.jobs.stake_gate import StakeGate

        gate = StakeGate(client, min_stake)
    options = PeerOptions(TransportOptions(admit=gate.admits if gate else None), relay_limit=service.relay_limit * 1e6)
    current: list[Duties] = []

    @contextlib.asynccontextmanager
    async def run_node() -> AsyncIterator[Host]:
        async with node.node(client, options, on_duties=current.append) as host:
            address = str(host.address)
            output.event("serving", f"serving at {address}", address=address, data_dir=str(node.folder))
            yield host
        current.clear()

    with register(node.folder, Rank.SERVICE, unlocked=not service.locked) as me:
        me.update(until_idle=service.until_idle)
        async with contextlib.AsyncExitStack() as stack:
            await stack.enter_async_context(Candidate(node.folder, me, run_node).standing())
            if gate:
                tasks = TaskOwner()
                stack.push_async_callback(tasks.close)
                tasks.start(gate.run())
            while True:
                await asyncio.sleep(POLL_SECONDS)
                if service.until_idle and client and any(is_finished(each, client, node.rpc) for each in current):
                    return


def is_finished(duties: Duties, client: ChainClient, rpc: str) -> bool:
    """Return whether no duty is left, or a devnet on this machine has stopped. Any other outage is waited out."""
    loopback = not rpc or urlsplit(rpc).hostname in {"127.0.0.1", "::1", "localhost"}
    stopped = 0 < duties.delayed_at < time.monotonic() - DEVNET_GRACE_SECONDS
    return duties.idle or (stopped and loopback and client.deployment.chain_id in LOCAL_CHAINS)


@app.command()
def stop(
    timeout: Annotated[float, typer.Option("--timeout", min=0, help="Seconds to wait for a trainer's handover.")] = 300,
    *,
    node: StoreOptions,
    output: Output,
) -> None:
    """Stop the node and every command that shares it, as Ctrl-C would.

    Example: hydra-node node stop
    """
    count = background.stop(node.folder, timeout)
    output.event("node_stopped", "stopped" if count else "the node is not running", processes=count)


@app.command()
def status(*, account: AccountOptions, data_dir: DataDirOption = None, output: Output) -> None:
    """Show whether the node runs, its disk use and its unfinished duties. No password is required.

    Example: hydra-node node status
    """
    from hydra_node.cli.daemon.duties import Ledger
    from hydra_node.cli.daemon.registry import processes
    from hydra_node.protocol.jobs.disk import usage

    node = StoreOptions(wallet=account.wallet, data_dir=data_dir)
    live, store = processes(node.folder).values(), node.block_store()
    owner = next((each for each in live if each.address), None)
    fields: dict[str, object] = {"running": owner is not None}
    if owner:
        fields |= {"pid": owner.pid, "address": owner.address, "unlocked": owner.unlocked}
    fields |= {"processes": sorted(each.pid for each in live), "used_bytes": usage(store), "quota_bytes": store.quota}
    try:
        pending = Ledger(node.folder, account.reader(), account.address()).pending()
        fields["duties"] = [f"{duty.role} of job {duty.job}" for duty in pending]
    except HydraError as error:
        fields["duties_unknown"] = error.what
    output.details("node", fields)


@app.command()
def logs(
    lines: Annotated[int, typer.Option("--lines", "-n", min=1, help="Number of lines.")] = 50,
    *,
    node: StoreOptions,
    output: Output,
) -> None:
    """Print the end of the background node's log.

    Example: hydra-node node logs -n 20
    """
    if not (path := node.folder / background.LOG_FILE).exists():
        raise background.NodeError(
            f"no background node has run in {path.parent}", remedy="trainers and other commands log to their terminal"
        )
    with path.open(errors="replace") as file:
        for line in deque(file, lines):
            output.event("log", line.rstrip(), line=line.rstrip())

"""`hydra-node node`: run and inspect a wallet's node."""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator
from typing import Annotated
from urllib.parse import urlsplit

import typer

from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.finality import LOCAL_CHAINS
from hydra_node.cli.console import background, session
from hydra_node.cli.console.account_options import AccountOptions
from hydra_node.cli.console.node_options import DataDirOption, NodeOptions, StoreOptions
from hydra_node.cli.console.options import reject_conflicts
from hydra_node.cli.console.output import Output
from hydra_node.cli.daemon.duties import Duties, DutyList
from hydra_node.cli.daemon.election import Candidate
from hydra_node.cli.daemon.registry import Rank, processes, register
from hydra_node.errors import HydraError
from hydra_node.p2p.host import Host
from hydra_node.p2p.node.peer import PeerOptions
from hydra_node.protocol.jobs.disk import usage

STOP_SECONDS = 300.0  # a trainer first hands its work over
DEVNET_GRACE_SECONDS = 30.0


def start(
    context: typer.Context,
    foreground: Annotated[bool, typer.Option("--foreground", help="Run in this terminal, until Ctrl-C.")] = False,
    locked: Annotated[bool, typer.Option("--locked", help="Sign nothing: do not reveal data or claim.")] = False,
    until_idle: Annotated[bool, typer.Option("--until-idle", help="Exit when the wallet has no duty left.")] = False,
    relay_limit: Annotated[float, typer.Option(min=0, help="Maximum rate for relaying for peers, in MB/s.")] = 2.0,
    *,
    node: NodeOptions,
    output: Output,
) -> None:
    """Run a wallet's node, in the background until `node stop`.

    Serves pinned content and the keys of sealed data, relays for peers, pins the models of the wallet's jobs and claims
    its rewards. While a trainer of the same wallet runs, it stands by. With --locked, it needs no wallet or chain and
    can be a bootstrap peer.

    Example: hydra-node node start --foreground --locked --listen 127.0.0.1:4001
    """
    if locked:
        reject_conflicts(context, "--locked", "password_file")
    # A wrong password or endpoint is reported here, not in the background node's log.
    client = None
    daemon = foreground and not until_idle  # the latter must notice that a devnet has stopped
    if not locked:
        client = node.client(daemon=daemon)
    elif node.rpc or until_idle or session.read_devnet():
        client = node.reader(daemon=daemon)
    if foreground:
        options = PeerOptions(relay_limit=relay_limit * 1e6)
        session.run(_serve(node, options, client, output, until_idle=until_idle), daemon=client)
        return

    background.stop(node.folder, background.START_SECONDS, only_on_demand=True)
    record = background.running(node.folder)
    if record:
        text = f"the node already runs as process {record.pid}, with its own options; see: {node.status_command}"
    else:
        arguments = [f"--relay-limit={relay_limit}"]
        if until_idle:
            arguments.append("--until-idle")
        record = background.start(node, arguments, unlock=not locked)
        text = f"the node runs as process {record.pid}; see: {node.status_command}"
    output.event("node_started", text, pid=record.pid)


async def _serve(
    node: NodeOptions, options: PeerOptions, client: ChainClient | None, output: Output, *, until_idle: bool
) -> None:
    """Run the node whenever no trainer or validator does."""
    finished = asyncio.Event()

    def on_poll(duties: Duties) -> None:
        if until_idle and client and is_finished(duties, client, node.rpc):
            finished.set()

    @contextlib.asynccontextmanager
    async def run_node() -> AsyncIterator[Host]:
        async with node.node(client, options, on_poll=on_poll) as host:
            output.event("serving", f"serving at {host.address}", address=str(host.address), data_dir=str(node.folder))
            yield host

    with register(node.folder, Rank.SERVICE, unlocked=bool(client and client.sender)) as me:
        me.update(until_idle=until_idle)
        async with Candidate(node.folder, me, run_node).standing():
            await finished.wait()


def is_finished(duties: Duties, client: ChainClient, rpc: str) -> bool:
    """Return whether no duty is left, or a devnet on this machine has stopped. Any other outage is waited out."""
    loopback = not rpc or urlsplit(rpc).hostname in {"127.0.0.1", "::1", "localhost"}
    stopped = 0 < duties.delayed_at < time.monotonic() - DEVNET_GRACE_SECONDS
    return duties.idle or (stopped and loopback and client.deployment.chain_id in LOCAL_CHAINS)


def stop(node: StoreOptions, output: Output) -> None:
    """Stop the node and every command that shares it, as Ctrl-C would.

    Example: hydra-node node stop
    """
    count = background.stop(node.folder, STOP_SECONDS)
    output.event("node_stopped", "stopped" if count else "the node is not running", processes=count)


def status(*, account: AccountOptions, data_dir: DataDirOption = None, output: Output) -> None:
    """Show whether the node runs, its disk use and its unfinished duties. No password is required.

    Example: hydra-node node status
    """
    node = StoreOptions(wallet=account.wallet, data_dir=data_dir)
    live = processes(node.folder).values()
    store = node.block_store()
    owner = next((each for each in live if each.address), None)
    fields: dict[str, object] = {"running": owner is not None, "background_log": node.folder / background.LOG_FILE}
    if owner:
        fields |= {"pid": owner.pid, "address": owner.address, "unlocked": owner.unlocked}
    fields |= {"processes": sorted(each.pid for each in live), "used_bytes": usage(store), "quota_bytes": store.quota}
    try:
        pending = DutyList(node.folder, account.reader(), account.address()).pending()
        fields["duties"] = [f"{duty.role} of job {duty.job}" for duty in pending]
    except HydraError as error:
        fields["duties_unknown"] = error.what
    output.details("node", fields)

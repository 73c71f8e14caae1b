"""`hydra-node node`: run and inspect a wallet's node."""

from functools import partial
from typing import Annotated

import typer

from hydra_node.cli.console.client_options import (
    AccountOptions,
    DataDirOption,
    NodeOptions,
    StoreOptions,
    open_client,
)
from hydra_node.cli.console.options import (
    reject_conflicts,
)
from hydra_node.cli.console.output import Output
from hydra_node.client import background
from hydra_node.client.duties import DutyList
from hydra_node.client.node import Node
from hydra_node.client.registry import processes
from hydra_node.errors import HydraError
from hydra_node.p2p.node.peer import PeerOptions
from hydra_node.protocol.jobs.disk import usage

STOP_SECONDS = 300.0  # a trainer first hands its work over


def start(
    context: typer.Context,
    foreground: Annotated[bool, typer.Option("--foreground", help="Run in this terminal, until Ctrl-C.")] = False,
    locked: Annotated[bool, typer.Option("--locked", help="Sign nothing: do not reveal data or claim.")] = False,
    until_idle: Annotated[bool, typer.Option("--until-idle", help="Exit when the wallet has no duty left.")] = False,
    relay_limit: Annotated[float, typer.Option(min=0, help="Maximum rate for relaying for peers, in MB/s.")] = 2.0,
    *,
    options: NodeOptions,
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
    session = open_client(output, options).session
    node = Node(session)
    # A wrong password or endpoint is reported here, not in the background node's log.
    client = None
    daemon = foreground and not until_idle  # the latter must notice that a devnet has stopped
    if not locked or until_idle or session.has_network:
        client = session.connect(signing=not locked, daemon=daemon)
    if foreground:
        serve = partial(node.serve, client, PeerOptions(relay_limit=relay_limit * 1e6), until_idle=until_idle)
        session.start(serve, daemon=client).wait()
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


def stop(node: StoreOptions, output: Output) -> None:
    """Stop the node and every command that shares it, as Ctrl-C would.

    Example: hydra-node node stop
    """
    count = background.stop(Node(open_client(output, node).session).folder, STOP_SECONDS)
    output.event("node_stopped", "stopped" if count else "the node is not running", processes=count)


def status(*, account: AccountOptions, data_dir: DataDirOption = None, output: Output) -> None:
    """Show whether the node runs, its disk use and its unfinished duties. No password is required.

    Example: hydra-node node status
    """
    session = open_client(output, account, data_dir=data_dir).session
    node = Node(session)
    live = processes(node.folder).values()
    store = node.block_store()
    owner = next((each for each in live if each.address), None)
    fields: dict[str, object] = {"running": owner is not None, "background_log": node.folder / background.LOG_FILE}
    if owner:
        fields |= {"pid": owner.pid, "address": owner.address, "unlocked": owner.unlocked}
    fields |= {"processes": sorted(each.pid for each in live), "used_bytes": usage(store), "quota_bytes": store.quota}
    try:
        pending = DutyList(node.folder, session.reader, session.address).pending()
        fields["duties"] = [f"{duty.role} of job {duty.job}" for duty in pending]
    except HydraError as error:
        fields["duties_unknown"] = error.what
    output.details("node", fields)

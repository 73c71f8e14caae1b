"""Start, inspect and stop a node that outlives the command that needs it."""

import os
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.wallet.password import PASSWORD_VARIABLE
from hydra_node.errors import HydraError
from hydra_node.events import NodeStarted
from hydra_node.session.config import current
from hydra_node.session.node import Node
from hydra_node.session.operation import Operation
from hydra_node.session.registry import ProcessRecord, find_daemon, processes, request_stop
from hydra_node.session.session import Session
from hydra_node.system import supervisor
from hydra_node.system.processes import python_command

if TYPE_CHECKING:
    from hydra_node.p2p.host import Host

LOG_FILE = "node.log"
START_SECONDS = 60.0
STOP_SECONDS = 300.0  # a trainer first hands its work over


@dataclass(frozen=True, kw_only=True)
class NodeStatus:
    """The state of a wallet's node.

    Attributes:
        pid: The process that serves peers at `address`, if one does. It signs if it is `unlocked`.
        processes: All processes that share the node.
        duties: What the wallet has yet to finish. If the chain cannot tell, `duties_unknown` says why.
    """

    running: bool
    background_log: Path
    pid: int | None
    address: str | None
    unlocked: bool | None
    processes: list[int]
    used_bytes: int
    quota_bytes: int | None
    duties: list[str] | None
    duties_unknown: str | None


def status(node: Node) -> NodeStatus:
    from hydra_node.daemon.duties import DutyList
    from hydra_node.runner.disk import usage

    live = processes(node.folder).values()
    owner = next((each for each in live if each.address), None)
    store = node.block_store()
    duties = failure = None
    try:
        pending = DutyList(node.folder, node.session.reader, node.session.address).pending()
        duties = [f"{duty.role} of job {duty.job}" for duty in pending]
    except HydraError as error:
        failure = error.what
    return NodeStatus(
        running=owner is not None,
        background_log=node.folder / LOG_FILE,
        pid=owner.pid if owner else None,
        address=owner.address if owner else None,
        unlocked=owner.unlocked if owner else None,
        processes=sorted(each.pid for each in live),
        used_bytes=usage(store),
        quota_bytes=store.quota,
        duties=duties,
        duties_unknown=failure,
    )


def serve(session: Session, relay_limit: float, *, locked: bool, until_idle: bool) -> Operation[None]:
    """Run the wallet's node in this process."""
    from hydra_node.p2p.node.peer import PeerOptions

    # A node that runs until it is idle must notice that a devnet has stopped.
    client = _connect(session, locked=locked, until_idle=until_idle, daemon=not until_idle)
    work = partial(Node(session).serve, client, PeerOptions(relay_limit=relay_limit * 1e6), until_idle=until_idle)
    return session.start(work, daemon=client)


def serve_detached(session: Session, relay_limit: float, *, locked: bool, until_idle: bool) -> int:
    """Run the wallet's node in a process of its own, in place of one that a command has left, and return its ID."""
    # A wrong password or endpoint is reported here, not in the background node's log.
    _connect(session, locked=locked, until_idle=until_idle, daemon=False)
    node = Node(session)
    stop(node.folder, START_SECONDS, only_on_demand=True)
    record = find_daemon(node.folder)
    if record:
        text = f"the node already runs as process {record.pid}, with its own options; see: {node.status_command}"
    else:
        arguments = [f"--relay-limit={relay_limit}"]
        if until_idle:
            arguments.append("--until-idle")
        record = start(node, arguments, unlock=not locked)
        text = f"the node runs as process {record.pid}; see: {node.status_command}"
    session.report(NodeStarted(text, record.pid))
    return record.pid


def _connect(session: Session, *, locked: bool, until_idle: bool, daemon: bool) -> ChainClient | None:
    """Return the node's connection to the chain, or None for a mere bootstrap peer."""
    if locked and not until_idle and not session.has_network:
        return None
    return session.connect(signing=not locked, daemon=daemon)


def start(node: Node, arguments: list[str], *, unlock: bool = True) -> ProcessRecord:
    """Run `node start --foreground` as a detached process, and return its record once it serves.

    Args:
        node: The node, whose configuration the process gets.
        arguments: Further options of the command.
        unlock: Whether to pass it the wallet's password, through a pipe.

    Raises:
        ProcessFailedError: It exited, or did not serve in time.
    """
    command = python_command("-m", "hydra_node", "node", "start", "--foreground", *arguments)
    command += ["--password-file", "-"] if unlock else ["--locked"]
    # The configuration is no argument, since the RPC URL may hold an API key.
    config = replace(node.session.config, wallet=node.session.wallet_name, data_dir=node.folder)
    environment = {"HYDRA_LOG": current(config.home).get("log") or "info", **os.environ, **config.environment()}
    environment.pop(PASSWORD_VARIABLE, None)
    password = node.session.password().encode() + b"\r\n" if unlock else b""  # the reader strips exactly this ending
    log = node.folder / LOG_FILE
    child = supervisor.start("the background node", command, log, environment=environment, secret=password)
    return child.wait_until_ready(lambda: find_daemon(node.folder), START_SECONDS)


def stop(folder: Path, timeout: float, *, only_on_demand: bool = False) -> int:
    """Stop the processes that share a node and return their number. Raises HydraError after `timeout` seconds."""
    # They are asked and never killed, since a trainer among them must first leave its job.
    asked = request_stop(folder, only_on_demand=only_on_demand)

    def remaining() -> list[int]:
        return [each.pid for name, each in processes(folder).items() if name in asked]

    supervisor.poll(lambda: not remaining(), timeout)
    if left := remaining():
        raise HydraError(f"process {left[0]} has not exited yet", remedy="wait, or kill it")
    return len(asked)


def ensure_running(session: Session) -> ProcessRecord:
    """Return the wallet's background node. If there is none, start one that exits when no duty is left."""
    node = Node(session)
    return find_daemon(node.folder) or start(node, ["--until-idle", "--relay-limit=0"])


async def perform_duties(
    session: Session, host: "Host", client: ChainClient, account: str, on_idle: Callable[[], None]
) -> None:
    """Perform the duties of `account` until canceled, and call `on_idle` whenever none is left."""
    from hydra_node.daemon.duties import Duties, is_finished

    def on_poll(duties: Duties) -> None:
        if is_finished(duties, client, session.config.rpc):
            on_idle()

    await Duties(host, client, account, session.config).run(on_poll)

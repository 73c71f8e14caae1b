"""Start a node that outlives the command that needs it."""

import os
from dataclasses import replace
from pathlib import Path

from hydra_node.chain.wallet.password import PASSWORD_VARIABLE
from hydra_node.client.config import current
from hydra_node.client.node import Node
from hydra_node.client.registry import ProcessRecord, Rank, processes, request_stop
from hydra_node.errors import HydraError
from hydra_node.events import InBackground, Listener
from hydra_node.system import supervisor
from hydra_node.system.processes import python_command

LOG_FILE = "node.log"
START_SECONDS = 60.0


def running(folder: Path) -> ProcessRecord | None:
    """Return the record of the `node start` process of a data directory, once its node serves peers."""
    live = processes(folder).values()
    if not any(each.address for each in live):
        return None
    return next((each for each in live if each.rank is Rank.SERVICE), None)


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
    return child.wait_until_ready(lambda: running(node.folder), START_SECONDS)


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


def ensure_running(node: Node) -> ProcessRecord:
    """Return the wallet's background node. If there is none, start one that exits when no duty is left."""
    return running(node.folder) or start(node, ["--until-idle"])


def hand_over(node: Node, report: Listener, job: int, submission: int | None = None) -> None:
    """Leave the wallet's duties to a background node, which exits when none is left."""
    record = ensure_running(node)
    does = "serves this wallet's jobs" + (" and claims its rewards" if record.unlocked else ", but cannot claim")
    text = f"a background node {does}; see: {node.status_command}"
    report(InBackground(text, record.pid, job=job, submission=submission))

"""Start a node that outlives the command that needs it."""

import os
import subprocess
import sys
import time
from dataclasses import replace
from pathlib import Path

from hydra_node.chain.wallet.password import PASSWORD_VARIABLE
from hydra_node.client.config import current
from hydra_node.client.node import Node
from hydra_node.client.registry import ProcessRecord, Rank, processes, request_stop
from hydra_node.errors import HydraError
from hydra_node.events import InBackground, Listener
from hydra_node.system.filesystem import private_directory
from hydra_node.system.processes import python_command

LOG_FILE = "node.log"
MAX_LOG_BYTES = 10 << 20  # checked at each start
START_SECONDS = 60.0
POLL_SECONDS = 0.1
_DETACHED_ON_WINDOWS = 0x208  # DETACHED_PROCESS | CREATE_NEW_PROCESS_GROUP


class NodeError(HydraError):
    """The background node failed to start or to stop."""


def running(folder: Path) -> ProcessRecord | None:
    """Return the record of the `node start` process of a data directory, once its node serves peers."""
    live = processes(folder).values()
    if not any(each.address for each in live):
        return None
    return next((each for each in live if each.rank is Rank.SERVICE), None)


def start(node: Node, arguments: list[str], *, unlock: bool = True) -> ProcessRecord:
    """Run `node start --foreground` as a detached process, and return its record once it serves. Raises NodeError.

    Args:
        node: The node, whose configuration the process gets.
        arguments: Further options of the command.
        unlock: Whether to pass it the wallet's password, through a pipe.
    """
    log = private_directory(node.folder) / LOG_FILE
    if log.exists() and log.stat().st_size > MAX_LOG_BYTES:
        log.replace(log.with_suffix(".log.1"))
    command = python_command("-m", "hydra_node", "node", "start", "--foreground", *arguments)
    command += ["--password-file", "-"] if unlock else ["--locked"]
    # The configuration is no argument, since the RPC URL may hold an API key.
    config = replace(node.session.config, wallet=node.session.wallet_name, data_dir=node.folder)
    environment = {"HYDRA_LOG": current(config.home).get("log") or "info", **os.environ, **config.environment()}
    environment.pop(PASSWORD_VARIABLE, None)
    with open(log, "ab", opener=lambda path, flags: os.open(path, flags, 0o600)) as output:
        process = subprocess.Popen(  # noqa: S603  this package's own command, no shell
            command,
            env=environment,
            stdin=subprocess.PIPE,
            stdout=output,
            stderr=output,
            start_new_session=True,
            creationflags=_DETACHED_ON_WINDOWS if sys.platform == "win32" else 0,
        )
    assert process.stdin is not None
    with process.stdin as pipe:
        if unlock:
            pipe.write(node.session.password().encode() + b"\r\n")  # the reader strips exactly this
    deadline = time.monotonic() + START_SECONDS
    while not (found := running(node.folder)):
        if process.poll() is not None or time.monotonic() > deadline:
            process.kill()
            raise NodeError("the background node failed to start", remedy=f"see {log}")
        time.sleep(POLL_SECONDS)
    return found


def stop(folder: Path, timeout: float, *, only_on_demand: bool = False) -> int:
    """Stop the processes that share a node and return their number. Raises NodeError after `timeout` seconds."""
    asked = request_stop(folder, only_on_demand=only_on_demand)
    deadline = time.monotonic() + timeout
    while left := [each.pid for name, each in processes(folder).items() if name in asked]:
        if time.monotonic() > deadline:
            raise NodeError(f"process {left[0]} has not exited yet", remedy="wait, or kill it")
        time.sleep(POLL_SECONDS)
    return len(asked)


def hand_over(node: Node, report: Listener, job: int, submission: int | None = None) -> None:
    """Leave the wallet's duties to a background node, which exits when none is left."""
    record = running(node.folder) or start(node, ["--until-idle"])
    does = "serves this wallet's jobs" + (" and claims its rewards" if record.unlocked else ", but cannot claim")
    text = f"a background node {does}; see: {node.status_command}"
    report(InBackground(text, record.pid, job=job, submission=submission))

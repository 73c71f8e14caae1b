"""Start a node that outlives the command that needs it."""

import os
import subprocess
import sys
import time
from pathlib import Path

from hydra_node.cli.console.node_options import NodeOptions
from hydra_node.cli.console.output import Output
from hydra_node.cli.daemon.registry import ProcessRecord, Rank, processes, request_stop
from hydra_node.errors import HydraError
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


def start(options: NodeOptions, arguments: list[str], *, unlock: bool = True) -> ProcessRecord:
    """Run `node start --foreground` as a detached process, and return its record once it serves. Raises NodeError.

    Args:
        options: The node's options.
        arguments: Further options of the command.
        unlock: Whether to pass it the wallet's password, through a pipe.
    """
    log = private_directory(options.folder) / LOG_FILE
    if log.exists() and log.stat().st_size > MAX_LOG_BYTES:
        log.replace(log.with_suffix(".log.1"))
    command = python_command("-m", "hydra_node", "node", "start", "--foreground", *_arguments(options), *arguments)
    command += ["--password-file", "-"] if unlock else ["--locked"]
    environment = {"HYDRA_LOG": "info", **os.environ}
    if options.rpc:
        environment["HYDRA_RPC"] = options.rpc  # not an argument, since the URL may hold an API key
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
            pipe.write(options.password.encode() + b"\r\n")  # the reader strips exactly this
    deadline = time.monotonic() + START_SECONDS
    while not (found := running(options.folder)):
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


def hand_over(options: NodeOptions, output: Output, **fields: object) -> None:
    """Leave the wallet's duties to a background node, which exits when none is left."""
    record = running(options.folder) or start(options, ["--until-idle"])
    does = "serves this wallet's jobs" + (" and claims its rewards" if record.unlocked else ", but cannot claim")
    text = f"a background node {does}; see: {options.status_command}"
    output.event("in_background", text, pid=record.pid, **fields)


def _arguments(options: NodeOptions) -> list[str]:
    given = {
        "--wallet": options.wallet,
        "--deployment": options.deployment,
        "--keystore": options.keystore,
        "--data-dir": options.folder,
        "--ipfs-api": options.ipfs_api,
        "--listen": options.listen,
        "--upload-limit": options.upload_limit and options.upload_limit / 1e6,
    }
    pairs = [*given.items(), *(("--bootstrap", peer) for peer in options.bootstrap)]
    return [f"{name}={value}" for name, value in pairs if value]

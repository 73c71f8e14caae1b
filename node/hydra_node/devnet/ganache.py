"""Interval mining for Ganache: `python -m hydra_node.devnet.ganache SECONDS URL COMMAND...`.

Ganache's `--miner.blockTime` loses transactions: one that arrives while a block with the sender's previous transaction
is being saved stays queued forever, as if behind a nonce gap (Ganache 7.9.2; archived, so no fix is coming). Instant
mining is unaffected, so this wrapper uses it and calls `evm_mine` every SECONDS to keep chain time advancing.
"""

from __future__ import annotations

import signal
import subprocess
import sys
import threading
from collections.abc import Sequence
from types import FrameType

from hydra_node.devnet.chains import rpc_call

_STOP_SECONDS = 5.0  # shorter than the grace period this process gets from its parent


def main(argv: Sequence[str]) -> int:
    """Run COMMAND and return its exit status, or 0 if stopped by SIGTERM or SIGINT."""
    seconds, url, *command = argv
    stop = threading.Event()

    def request_stop(_number: int, _frame: FrameType | None) -> None:
        stop.set()

    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, request_stop)
    ganache = subprocess.Popen(command)  # noqa: S603  what `chains.command` built, without a shell
    try:
        _mine_periodically(ganache, url, float(seconds), stop)
    finally:
        _terminate(ganache)
    return 0 if stop.is_set() else ganache.returncode


def _mine_periodically(ganache: subprocess.Popen[bytes], url: str, seconds: float, stop: threading.Event) -> None:
    while ganache.poll() is None and not stop.wait(seconds):
        try:
            rpc_call(url, "evm_mine")
        except (OSError, ValueError):
            # Ganache is starting, stopping or busy. Retry at the next interval.
            continue


def _terminate(ganache: subprocess.Popen[bytes]) -> None:
    ganache.terminate()
    try:
        ganache.wait(_STOP_SECONDS)
    except subprocess.TimeoutExpired:
        ganache.kill()
        ganache.wait()


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

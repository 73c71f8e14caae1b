"""Command runtime: chain connection, devnet defaults, event loop and signal handling."""

import asyncio
import logging
import math
import os
import signal
import sys
import threading
from collections.abc import Callable, Coroutine
from importlib.metadata import entry_points
from pathlib import Path
from typing import Any, TypeVar

from hydra_node.chain.amounts import parse_gas_price
from hydra_node.chain.contracts.client import ChainClient, connect
from hydra_node.chain.finality import LOCAL_CHAINS
from hydra_node.chain.tx.sender import Sender
from hydra_node.chain.wallet.keystore import Wallet
from hydra_node.cli.console.output import InteractiveOutput
from hydra_node.cli.console.settings import default_devnet, home
from hydra_node.devnet import network_file
from hydra_node.devnet.network_file import Network
from hydra_node.errors import HydraError
from hydra_node.p2p import event_loop

log = logging.getLogger(__name__)

T = TypeVar("T")

INTERRUPTED = 130
EXIT_GRACE_SECONDS = 3.0
# Windows event loops do not support signal handlers; there, Ctrl-C raises KeyboardInterrupt in run().
_LOOP_SIGNALS = () if sys.platform == "win32" else (signal.SIGTERM, signal.SIGINT)


class NoNetworkError(HydraError):
    """No network is configured and no devnet is running."""


class NotADevnetError(HydraError):
    """A devnet-only feature was used on another chain."""


def read_devnet() -> Network | None:
    """Return the local devnet, if there is one."""
    return network_file.read(default_devnet())


def open_chain(
    rpc: str, deployment: Path | None, unlock: Callable[[], Wallet] | None = None, *, daemon: bool = False
) -> ChainClient:
    """Connect to the chain and verify the deployment. Raises HydraError.

    Without `unlock`, the client is read-only. That of a `daemon` outlasts any outage, and must be passed to `run`.
    """
    url = endpoint(rpc)
    file = deployment or default_devnet() / "deployment.json"
    signer = unlock() if unlock else None
    client = connect(url, file, signer, accounts_dir(), max_fee=max_fee(), patience=math.inf if daemon else None)
    if client.sender is not None:
        _warn_unreported(client.sender)
    return client


def load_adversary(client: ChainClient, role: str, name: str) -> Any:
    """Return `--adversary name` from the plug-in that pyproject.toml declares for `role`. Raises NotADevnetError."""
    if client.deployment.chain_id not in LOCAL_CHAINS:
        raise NotADevnetError("--adversary is only allowed on development networks", remedy="leave it out")
    return entry_points(group="hydra_node.adversaries")[role].load()(name)


def _warn_unreported(sender: Sender) -> None:
    """Warn about transactions of interrupted commands, so that a user who retries knows their outcome."""
    sender.tracker.refresh_all()
    for entry in sender.recently_interrupted():
        outcome = f"{entry.state} (number {entry.number} in hydra-node tx list); rerunning the same command resumes it"
        log.warning("%s was sent by an interrupted command and is now %s", entry.call.title, outcome)


def endpoint(given: str) -> str:
    """Return the given RPC URL, falling back to the devnet's. Raises NoNetworkError."""
    known = read_devnet()
    url = given or (known.rpc if known else "")
    if not url:
        raise NoNetworkError(
            "no RPC endpoint configured",
            remedy="to join a network: hydra-node join LINK; to start a local one: hydra-node devnet up",
        )
    return url


def accounts_dir() -> Path:
    """Return the directory of the per-account transaction outboxes."""
    return home() / "accounts"


def max_fee() -> int | None:
    """Return HYDRA_MAX_FEE in wei per gas, or None if it is unset. Raises InvalidAmountError."""
    given = os.environ.get("HYDRA_MAX_FEE")
    return parse_gas_price(given) if given else None


def bootstrap(given: list[str]) -> list[str]:
    """Return the given bootstrap peers, falling back to the devnet's."""
    known = read_devnet()
    return given or (list(known.bootstrap) if known else [])


def confirm(output: InteractiveOutput, question: str) -> None:
    """Ask the user within `run`. The prompt blocks the loop, so signals get their default handlers meanwhile."""
    loop = asyncio.get_running_loop()
    task = asyncio.current_task()
    assert task is not None
    for number in _LOOP_SIGNALS:
        loop.remove_signal_handler(number)
    try:
        output.confirm(question)
    finally:
        _on_signals(loop, task.cancel)


def _on_signals(loop: asyncio.AbstractEventLoop, stop: Callable[[], object]) -> None:
    for number in _LOOP_SIGNALS:
        loop.add_signal_handler(number, stop)


def _schedule_exit(seconds: float) -> None:
    """Force an exit after `seconds`, even if a thread is blocked on an unresponsive RPC endpoint.

    The interpreter would otherwise join that thread. All work done in threads is crash-safe.
    """

    def force_exit() -> None:
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(INTERRUPTED)

    timer = threading.Timer(seconds, force_exit)
    timer.daemon = True
    timer.start()


def run(
    main: Coroutine[Any, Any, T], *, daemon: ChainClient | None = None, exit_grace: float = EXIT_GRACE_SECONDS
) -> T:
    """Run a command's coroutine and return its result. SIGINT and SIGTERM cancel it so that it can clean up.

    After that cleanup, threads that still run get `exit_grace` seconds. From the signal or the coroutine's end on, the
    client of a `daemon` waits no longer than that for the chain.
    """

    async def cancellable() -> T:
        task = asyncio.create_task(main)

        def stop() -> None:
            if daemon is not None:
                daemon.rpc.outages.patience = exit_grace
            task.cancel()

        _on_signals(asyncio.get_running_loop(), stop)
        try:
            return await task
        except asyncio.CancelledError:
            _schedule_exit(exit_grace)
            raise SystemExit(INTERRUPTED) from None
        finally:
            stop()

    return event_loop.run(cancellable())

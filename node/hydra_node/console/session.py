"""What a command works with: the chain it talks to and the host it runs, from options and the devnet's defaults."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import signal
import sys
import threading
from collections.abc import Coroutine, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

from hydra_node.console.options import default_devnet, home, load_wallet
from hydra_node.errors import HydraError

if TYPE_CHECKING:
    from hydra_node.chain.contracts.client import ChainClient
    from hydra_node.chain.tx.sender import Sender
    from hydra_node.devnet.network_file import Network

log = logging.getLogger(__name__)

T = TypeVar("T")

INTERRUPTED = 130
THREADS_SECONDS = 3.0
# Loops on Windows take no signal handlers: there Ctrl-C raises KeyboardInterrupt in run().
_LOOP_SIGNALS = () if sys.platform == "win32" else (signal.SIGTERM, signal.SIGINT)


class NoNetworkError(HydraError):
    """Neither options nor a running devnet say which chain to use."""


class NotADevnetError(HydraError):
    """Something that only development networks are for."""


def network() -> Network | None:
    """The devnet, or None when there is none."""
    from hydra_node.devnet import network_file

    return network_file.read(default_devnet())


def chain(
    rpc: str,
    deployment: Path | None,
    *,
    keystore: Path | None = None,
    wallet: str = "",
    password_file: Path | None = None,
) -> ChainClient:
    """A checked client; with `wallet`, one that can send. Raises HydraError naming what is missing."""
    from hydra_node.chain.contracts.client import connect

    url = endpoint(rpc)
    file = deployment or default_devnet() / "deployment.json"
    signer = load_wallet(keystore, wallet, password_file) if wallet else None
    client = connect(url, file, signer, accounts(), max_fee=max_fee())
    if client.sender is not None:
        _tell_of_untold(client.sender)
    return client


def require_devnet(client: ChainClient, option: str) -> None:
    """Raises NotADevnetError on a chain that others than its owner use."""
    from hydra_node.chain.finality import LOCAL_CHAINS

    if client.deployment.chain_id not in LOCAL_CHAINS:
        raise NotADevnetError(
            f"{option} is for development networks",
            expected=f"a chain with id {' or '.join(map(str, sorted(LOCAL_CHAINS)))}",
        )


def _tell_of_untold(sender: Sender) -> None:
    """Somebody who repeats a command because the first one broke off must know what became of that."""
    sender.look()
    for entry in sender.outbox.untold():
        log.warning(
            "%s was sent by a command that ended before it saw the result, and is %s now: see hydra-node tx show %d; "
            "the very same command goes on with it",
            entry.call.title,
            entry.state,
            entry.number,
        )


def endpoint(given: str) -> str:
    """The chain's URL: the one given, else the devnet's. Raises NoNetworkError."""
    known = network()
    url = given or (known.rpc if known else "")
    if not url:
        raise NoNetworkError(
            "no chain is named",
            remedy="to join a network: hydra-node config set rpc URL, and: hydra-node config set deployment FILE; "
            "to start your own: hydra-node devnet up",
        )
    return url


def accounts() -> Path:
    """Where what each account has sent is kept."""
    return home() / "accounts"


def max_fee() -> int | None:
    """The most to offer for a unit of gas, from HYDRA_MAX_FEE; None without it. Raises InvalidGasPriceError."""
    from hydra_node.chain.amounts import parse_gas_price

    given = os.environ.get("HYDRA_MAX_FEE")
    return parse_gas_price(given) if given else None


def bootstrap(given: list[str]) -> list[str]:
    """The peers to start from: those given, else the devnet's."""
    known = network()
    return given or (list(known.bootstrap) if known else [])


@contextlib.contextmanager
def default_signals() -> Iterator[None]:
    """Within it Ctrl-C and SIGTERM end the program at once, as at a question that waits for an answer on the loop."""
    loop = asyncio.get_running_loop()
    task = asyncio.current_task()
    assert task is not None
    for number in _LOOP_SIGNALS:
        loop.remove_signal_handler(number)
    try:
        yield
    finally:
        _cancel_on_signals(loop, task)


def _cancel_on_signals(loop: asyncio.AbstractEventLoop, task: asyncio.Task[Any]) -> None:
    for number in _LOOP_SIGNALS:
        loop.add_signal_handler(number, task.cancel)


def _leave_soon() -> None:
    """End the process even if a thread still waits, patiently, for a chain that does not answer.

    The interpreter would wait for it. What threads do here may be killed at any time.
    """

    def leave() -> None:
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(INTERRUPTED)

    timer = threading.Timer(THREADS_SECONDS, leave)
    timer.daemon = True
    timer.start()


def run(main: Coroutine[Any, Any, T]) -> T:
    """The result of a command's coroutine; SIGTERM and Ctrl-C cancel it, so that it closes what it opened."""
    from hydra_node.p2p import event_loop as loop

    async def cancellable() -> T:
        task = asyncio.create_task(main)
        _cancel_on_signals(asyncio.get_running_loop(), task)
        try:
            return await task
        except asyncio.CancelledError:
            _leave_soon()
            raise SystemExit(INTERRUPTED) from None

    return loop.run(cancellable())

"""Run the embedded chain as a standalone process.

Prints one line of JSON when it is ready: {"event": "ready", "rpc": URL, "chain_id": N, "pid": N, "accounts": [...]}.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import logging
import os
import signal
import socket
import sys
from dataclasses import dataclass
from pathlib import Path

from aiohttp import web
from eth.abc import SignedTransactionAPI

from hydra_node.devnet.embedded.accounts import dev_accounts
from hydra_node.devnet.embedded.api import EthApi
from hydra_node.devnet.embedded.evm import GAS_LIMIT, EvmChain, Genesis
from hydra_node.devnet.embedded.pool import TransactionPool
from hydra_node.devnet.embedded.producer import BlockProducer, ChainClock
from hydra_node.devnet.embedded.server import RpcServer
from hydra_node.devnet.embedded.store import BlockStore, DatabaseUnusableError
from hydra_node.errors import HydraError

ETHER = 10**18
TEST_MNEMONIC = "test test test test test test test test test test test junk"
DATABASE = "chain.sqlite"
_SHUTDOWN_SECONDS = 2.0


class PortInUseError(HydraError):
    """The listen address cannot be bound."""


@dataclass(frozen=True, slots=True)
class Options:
    """Command-line options. Without `data` the chain is kept in memory only."""

    host: str
    port: int
    data: Path | None
    block_time: int
    chain_id: int
    mnemonic: str
    accounts: int
    balance: int
    gas_limit: int


def main(argv: list[str] | None = None) -> int:
    """Run until SIGTERM or SIGINT and return the exit status."""
    logging.basicConfig(level=logging.WARNING, stream=sys.stderr, format="%(asctime)s %(levelname)s %(message)s")
    options = _parse(argv)
    try:
        asyncio.run(_serve(options))
    except HydraError as error:
        print(f"error: {error}", file=sys.stderr)  # noqa: T201  this is the command line
        return 2
    return 0


def _parse(argv: list[str] | None) -> Options:
    parser = argparse.ArgumentParser(prog="python -m hydra_node.devnet.embedded", description=__doc__)
    parser.add_argument("--host", default="127.0.0.1", help="address to listen on")
    parser.add_argument("--port", type=_bounded_int(0, 65535), default=8545, help="TCP port; 0 picks a free one")
    parser.add_argument("--data", type=Path, help="data directory (default: in memory)")
    parser.add_argument("--block-time", type=_bounded_int(0, 3600), default=1, help="in seconds; 0 mines instantly")
    parser.add_argument("--chain-id", type=_bounded_int(1, 2**53 - 1), default=1337)
    parser.add_argument("--mnemonic", default=TEST_MNEMONIC, help="of the developer accounts; never a secret one")
    parser.add_argument("--accounts", type=_bounded_int(1, 100), default=10, help="number of prefunded accounts")
    parser.add_argument("--balance", type=_bounded_int(0, 10**9), default=1_000_000, help="initial ether per account")
    parser.add_argument("--gas-limit", type=_bounded_int(5_000, 10**9), default=GAS_LIMIT, help="block gas limit")
    return Options(**vars(parser.parse_args(argv)))


def _bounded_int(minimum: int, maximum: int) -> type[int]:
    class BoundedInt(int):
        def __new__(cls, text: str) -> BoundedInt:
            number = super().__new__(cls, text)
            if not minimum <= number <= maximum:
                raise ValueError(text)
            return number

    BoundedInt.__name__ = f"integer from {minimum} to {maximum}"
    return BoundedInt


async def _serve(options: Options) -> None:
    stop = asyncio.Event()
    for number in (signal.SIGINT, signal.SIGTERM):
        with contextlib.suppress(NotImplementedError):
            asyncio.get_running_loop().add_signal_handler(number, stop.set)
    with contextlib.ExitStack() as resources:
        listener = resources.enter_context(_listen(options.host, options.port))
        store = BlockStore(_database(options.data))
        resources.callback(store.close)
        await _serve_chain(options, store, listener, stop)


async def _serve_chain(options: Options, store: BlockStore, listener: socket.socket, stop: asyncio.Event) -> None:
    clock = ChainClock()
    accounts = dev_accounts(options.mnemonic, options.accounts)
    balances = {bytes.fromhex(account.address[2:]): int(options.balance) * ETHER for account in accounts}
    chain = EvmChain.open(store, Genesis(options.chain_id, int(clock.now()), balances, options.gas_limit))
    pool: TransactionPool[SignedTransactionAPI] = TransactionPool()
    producer = BlockProducer(chain, pool, clock, options.block_time)
    addresses = [account.address for account in accounts]
    api = EthApi(chain, pool, producer)
    runner = web.AppRunner(RpcServer(api.methods).application(), access_log=None, shutdown_timeout=_SHUTDOWN_SECONDS)
    await runner.setup()
    try:
        await web.SockSite(runner, listener).start()
        host, port = listener.getsockname()[:2]
        ready = {
            "event": "ready",
            "rpc": f"http://{host}:{port}",
            "chain_id": options.chain_id,
            "pid": os.getpid(),
            "accounts": addresses,
        }
        print(json.dumps(ready), flush=True)  # noqa: T201  the parent process waits for this line
        await _produce_until(stop, producer)
    finally:
        await runner.cleanup()


async def _produce_until(stop: asyncio.Event, producer: BlockProducer) -> None:
    """Produce blocks until `stop` is set. A producer failure is fatal, since the chain would otherwise stall."""
    producing, stopping = asyncio.create_task(producer.run()), asyncio.create_task(stop.wait())
    try:
        await asyncio.wait({producing, stopping}, return_when=asyncio.FIRST_COMPLETED)
        if producing.done():
            producing.result()
    finally:
        producing.cancel()
        stopping.cancel()
        await asyncio.gather(producing, stopping, return_exceptions=True)


def _listen(host: str, port: int) -> socket.socket:
    listener = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET)
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    try:
        listener.bind((host, port))
        listener.listen(128)
    except OSError as error:
        listener.close()
        raise PortInUseError(
            f"cannot listen on {host} port {port}: {error.strerror}",
            remedy="stop the program that uses it, or choose another port (0 picks a free one)",
        ) from error
    return listener


def _database(data: Path | None) -> Path | None:
    if data is None:
        return None
    try:
        data.mkdir(mode=0o700, parents=True, exist_ok=True)
    except OSError as error:
        raise DatabaseUnusableError(
            f"cannot create the data directory {data}: {error.strerror}", remedy="choose another with --data"
        ) from error
    return data / DATABASE


if __name__ == "__main__":
    sys.exit(main())

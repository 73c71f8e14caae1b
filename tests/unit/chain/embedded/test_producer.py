"""Block production and timestamps of the embedded chain, with a manual clock."""

import asyncio
from collections.abc import Callable
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest
from eth.vm.forks.prague import PragueVM
from eth_account import Account

from hydra_node.chain.embedded.evm import EvmChain
from hydra_node.chain.embedded.producer import BlockProducer, EagerProducer
from hydra_node.chain.embedded.store import ChainDatabase

START = 1_700_000_000
ALICE = Account.from_key(b"\x01" * 32)


WALL = SimpleNamespace()


@pytest.fixture(autouse=True)
def manual_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    WALL.time = START
    monkeypatch.setattr("hydra_node.chain.embedded.producer.time", SimpleNamespace(time=lambda: WALL.time))


class Devnet:
    """A chain in memory with its pool, producer and clock."""

    def __init__(self, block_time: int, *, eager: bool = False) -> None:
        self.chain = EvmChain.open(
            ChainDatabase.open(None), 99, START, {bytes.fromhex(ALICE.address[2:]): 10**20}, shares_timestamps=eager
        )
        self.producer = (EagerProducer if eager else BlockProducer)(self.chain, block_time)

    @property
    def number(self) -> int:
        return self.chain.head.block_number

    @property
    def timestamp(self) -> int:
        return self.chain.head.timestamp

    def send(self, nonce: int) -> None:
        fields = {"type": 2, "chainId": 99, "nonce": nonce, "gas": 21_000, "maxFeePerGas": 10**9}
        signed = ALICE.sign_transaction({**fields, "maxPriorityFeePerGas": 1, "to": ALICE.address, "value": 1})
        self.producer.submit(PragueVM.get_transaction_builder().decode(bytes(signed.raw_transaction)))

    @asynccontextmanager
    async def running(self):  # type: ignore[no-untyped-def]  # a test helper
        task = asyncio.create_task(asyncio.to_thread(self.producer.run))
        try:
            yield
        finally:
            self.producer.stop()
            await task


async def until(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(20):
        while not condition():  # noqa: ASYNC110  the chain has no event to wait for
            await asyncio.sleep(0.01)


async def test_interval_mining_never_runs_ahead_of_the_clock() -> None:
    devnet = Devnet(block_time=1)
    async with devnet.running():
        for second in range(1, 4):
            WALL.time = START + second + 0.4
            await until(lambda second=second: devnet.number == second)  # type: ignore[misc]  # the value now
            assert devnet.timestamp == START + second
        await asyncio.sleep(0)
        assert devnet.number == 3


async def test_transactions_wait_for_the_next_block_and_share_it() -> None:
    devnet = Devnet(block_time=1)
    async with devnet.running():
        for nonce in range(3):
            devnet.send(nonce)
        assert devnet.number == 0
        WALL.time = START + 1
        await until(lambda: devnet.number == 1)
    assert len(devnet.chain.block(1).transactions) == 3
    assert len(devnet.producer.pool._waiting) == 0


async def test_eager_mining_does_not_wait_for_the_clock_or_advance_it() -> None:
    devnet = Devnet(block_time=1, eager=True)
    async with devnet.running():
        devnet.send(0)
        await until(lambda: devnet.number == 1)
        assert devnet.timestamp == START
        WALL.time = START + 1
        await until(lambda: devnet.timestamp == START + 1)
    assert devnet.number == 2


async def test_instant_mining_ignores_the_clock_and_skips_empty_blocks() -> None:
    devnet = Devnet(block_time=0)
    async with devnet.running():
        devnet.send(0)
        await until(lambda: len(devnet.producer.pool._waiting) == 0)
        devnet.send(1)
        await until(lambda: len(devnet.producer.pool._waiting) == 0)
    assert devnet.number == 2
    assert devnet.timestamp == START + 2


async def test_instant_mining_waits_for_nonce_gaps() -> None:
    devnet = Devnet(block_time=0)
    async with devnet.running():
        devnet.send(1)
        devnet.send(0)
        await until(lambda: len(devnet.producer.pool._waiting) == 0)
    assert devnet.chain.state(devnet.chain.head).get_nonce(bytes.fromhex(ALICE.address[2:])) == 2  # type: ignore[arg-type]  # an address


async def test_manual_mining_advances_the_clock() -> None:
    devnet = Devnet(block_time=1)
    for _ in range(5):
        devnet.producer.mine()
    assert (devnet.number, devnet.timestamp) == (5, START + 5)
    assert devnet.producer.now() == START + 5


async def test_advanced_time_applies_to_the_next_block() -> None:
    devnet = Devnet(block_time=1)
    devnet.producer.advance(3600)
    devnet.producer.mine()
    assert devnet.timestamp == START + 3600


async def test_clock_resumes_from_a_head_in_the_future() -> None:
    devnet = Devnet(block_time=1)
    devnet.producer.advance(5000)
    devnet.producer.mine()
    assert BlockProducer(devnet.chain, 1).now() == START + 5000

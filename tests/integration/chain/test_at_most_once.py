"""Whatever happens to a broadcast and however far reads lag, a call executes once and never falsely fails."""

import math
import random
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from hydra_node.chain.abi.reverts import RevertedError
from hydra_node.chain.contracts.deploy import deploy
from hydra_node.chain.contracts.plan import Parameters
from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.rpc.errors import RpcError, RpcUnavailableError
from hydra_node.chain.rpc.provider import SEND
from hydra_node.chain.tx.outbox import TxState
from hydra_node.chain.tx.sender import Sender
from hydra_node.chain.tx.transactions import (
    ContractCall,
    InsufficientFundsError,
    TransactionReplacedError,
    TransactionStatusUnknownError,
)
from hydra_node.chain.wallet.keystore import Wallet
from hydra_node.devnet.chains import ChainSpec, LocalChain, launch
from tests.support.chain.keys import DEPLOYER_KEY
from tests.support.chain.network import gift, submit
from tests.support.chain.rpc import InterceptedRpc
from tests.support.seeds import SEED

FINALITY = 3
BRIEFLY = 0.05
"""A timeout that ends a wait after a few polls."""
BY_HASH = ("eth_getTransactionByHash", "eth_getTransactionReceipt")
REJECTIONS = ("nonce too low", "already known", "insufficient funds", "replacement transaction underpriced", "internal")
BAD_RESPONSES = (
    RpcUnavailableError("timeout"),
    *(RpcError(SEND, message) for message in REJECTIONS),
)
REVERTS = ContractCall("failing creation", None, bytes.fromhex("60006000fd"), gas=100_000)


class Provider(InterceptedRpc):
    """A connection whose broadcasts end in `response`, and whose look-ups by hash find nothing while it `lags`."""

    response: Exception | None = None
    delivers = True
    lags = False

    def request(self, method: str, *params: Any) -> Any:
        if method in BY_HASH and self.lags:
            return None
        if method != SEND or self.response is None:
            return super().request(method, *params)
        if self.delivers:
            super().request(method, *params)
        raise self.response


class RandomProvider(Provider):
    """A load balancer that loses broadcasts and responses, and sends reads to nodes that lag or fail."""

    def __init__(self, url: str, chance: random.Random) -> None:
        super().__init__(url)
        self._chance = chance
        self._first_answers: dict[str, Any] = {}

    def request(self, method: str, *params: Any) -> Any:
        roll = self._chance.random
        if method == SEND:
            self.response = self._chance.choice([None, *BAD_RESPONSES])
            self.delivers = roll() < 0.7
            return super().request(method, *params)
        if roll() < 0.02:
            raise RpcUnavailableError("timeout")
        self.lags = roll() < 0.7
        answer = super().request(method, *params)
        oldest = self._first_answers.setdefault(repr((method, params)), answer)
        return oldest if roll() < 0.3 else answer


class World:
    """A funded account on a chain with a public ID, and a receiver."""

    def __init__(self, chain: LocalChain, folder: Path) -> None:
        self.url = chain.rpc_url
        self.rpc = Rpc(chain.rpc_url)
        self.provider = Provider(chain.rpc_url)
        self.folder = folder
        self.wallet = Wallet.create()
        self.gift = gift(Wallet.create().address)
        Sender(self.rpc, Wallet.from_key(DEPLOYER_KEY), folder).send(gift(self.wallet.address, 10**18))

    def sender(self, rpc: Rpc | None = None, folder: str = "ours") -> Sender:
        """Return a sender as a new process would create it. It is eager to resend and to raise fees."""
        options: dict[str, Any] = {"bump_seconds": 0.0, "bump_blocks": 0, "finality": FINALITY}
        return Sender(rpc or self.provider, self.wallet, self.folder / folder, **options)

    def mine(self, blocks: int) -> None:
        for _ in range(blocks):
            self.rpc.request("evm_mine")

    def gifts(self) -> int:
        return int(self.rpc.request("eth_getBalance", self.gift.address, "latest"), 16) // self.gift.value

    def count(self, block: str = "pending") -> int:
        return int(self.rpc.request("eth_getTransactionCount", self.wallet.address, block), 16)

    def await_mining(self) -> None:
        while self.count("latest") < self.count():
            self.mine(1)


@pytest.fixture(scope="module")
def public_chain(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalChain]:
    with launch(ChainSpec("anvil", block_time=0, chain_id=8453), tmp_path_factory.mktemp("chain") / "log") as chain:
        yield chain


@pytest.fixture
def world(public_chain: LocalChain, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> World:
    monkeypatch.setattr("hydra_node.chain.tx.sender.POLL_SECONDS", 0.005)
    return World(public_chain, tmp_path)


@pytest.mark.parametrize("response", BAD_RESPONSES, ids=str)
@pytest.mark.parametrize("key", [None, "once"])
def test_delivered_call_is_resumed_whatever_the_response(world: World, response: Exception, key: str | None) -> None:
    world.provider.response, world.provider.lags = response, True
    for _ in range(2):  # look-ups by hash still lag when the block is final
        with pytest.raises(TransactionStatusUnknownError, match="rerun the command"):
            world.sender().send(world.gift, key=key, timeout=BRIEFLY)
        world.mine(FINALITY + 1)
        world.sender().tracker.refresh_all()
    world.provider.lags = False
    world.sender().send(world.gift, key=key)
    assert (world.gifts(), world.count()) == (1, 1)
    assert [entry.state for entry in world.sender().outbox.entries()] == [TxState.FINAL]


@pytest.mark.parametrize("seed", [SEED, *(pytest.param(SEED + n, marks=pytest.mark.slow) for n in range(1, 8))])
def test_random_faults_never_duplicate_or_fail_a_call(world: World, seed: int) -> None:
    chance = random.Random(seed)
    sender = world.sender()
    provider = RandomProvider(world.url, chance)
    paid = 0
    for payment in range(4):
        key = chance.choice([None, f"payment-{payment}"])
        size = 1 if key else chance.randint(1, 2)
        while True:
            try:
                sender = world.sender(provider) if paid == 0 or chance.random() < 0.5 else sender
                if key:
                    sender.send(world.gift, key=key, timeout=BRIEFLY)
                else:
                    sender.send_all([world.gift] * size, timeout=BRIEFLY)
                break
            except RpcUnavailableError:  # any other error would be a false failure
                world.mine(chance.choice([1, FINALITY + 1]))
        paid += size
        assert (world.gifts(), world.count()) == (paid, paid)
    assert not any(entry.state.has_failed for entry in sender.outbox.entries())


def test_any_exception_leaves_the_call_resumable_in_the_same_process(world: World) -> None:
    sender = world.sender()
    world.provider.response = ZeroDivisionError()
    with pytest.raises(ZeroDivisionError):
        sender.send(world.gift)
    world.provider.response = None
    sender.outbox._db.execute("UPDATE entries SET attempts = json_set(attempts, '$[0].signed_at', 0)")  # however old
    sender.send(world.gift)
    assert (world.gifts(), world.count()) == (1, 1)


def test_interrupted_batch_does_not_repeat_its_first_call(world: World) -> None:
    class OnlyTheFirstArrives(InterceptedRpc):
        def request(self, method: str, *params: Any) -> Any:
            if method == SEND and world.count():
                raise RpcUnavailableError("timeout")
            return super().request(method, *params)

    calls = [world.gift, replace(world.gift, value=2 * world.gift.value)]
    with pytest.raises(TransactionStatusUnknownError):
        world.sender(OnlyTheFirstArrives(world.url)).send_all(calls, timeout=0.5)
    world.sender().send_all(calls)
    assert (world.gifts(), world.count()) == (3, 2)


def test_replacement_is_reported_only_when_final(world: World) -> None:
    world.provider.response, world.provider.delivers = RpcUnavailableError("timeout"), False
    submit(world.sender(), world.gift)
    world.mine(5)
    world.sender(world.rpc, "theirs").send(gift(world.wallet.address))
    world.provider.response = None
    with pytest.raises(TransactionStatusUnknownError, match=r"used nonce 0.*not final"):
        world.sender().send(world.gift, timeout=0)
    world.mine(FINALITY)
    with pytest.raises(TransactionReplacedError, match="used nonce 0"):
        world.sender().send(world.gift)
    world.sender().send(world.gift)
    assert world.gifts() == 1


def test_call_whose_replacement_is_reorged_executes_once(world: World) -> None:
    world.provider.response, world.provider.delivers = RpcUnavailableError("timeout"), False
    submit(world.sender(), world.gift)
    snapshot = world.rpc.request("evm_snapshot")
    world.sender(world.rpc, "theirs").send(gift(world.wallet.address))
    world.sender().tracker.refresh_all()
    world.rpc.request("evm_revert", snapshot)
    world.mine(FINALITY + 1)
    world.provider.response = None
    world.sender().tracker.refresh_all()
    world.sender().send(world.gift)
    assert (world.gifts(), world.count()) == (1, 1)


def test_revert_is_reported_only_when_final(world: World) -> None:
    sender = world.sender()
    submit(sender, REVERTS)
    world.await_mining()
    with pytest.raises(TransactionStatusUnknownError, match=r"reverted in block.*not final"):
        sender.send(REVERTS, timeout=math.inf)  # the caller does not wait for finality
    world.mine(FINALITY)
    with pytest.raises(RevertedError):
        sender.send(REVERTS)
    assert world.count() == 1


def test_receipt_from_a_dead_fork_is_not_final(world: World) -> None:
    class StoppedOnTheFork(InterceptedRpc):
        def request(self, method: str, *params: Any) -> Any:
            if method not in ("eth_getTransactionReceipt", "eth_getBlockByHash"):
                return super().request(method, *params)
            question = repr((method, params))
            answers[question] = answers.get(question) or super().request(method, *params)
            return answers[question]

    answers: dict[str, Any] = {}
    snapshot = world.rpc.request("evm_snapshot")
    world.sender(StoppedOnTheFork(world.url)).send(world.gift)
    world.rpc.request("evm_revert", snapshot)
    world.mine(2 * FINALITY)
    world.sender(StoppedOnTheFork(world.url)).tracker.refresh_all()
    world.sender().send(world.gift, timeout=10)
    assert (world.gifts(), world.count()) == (2, 2)


def test_call_is_not_sent_again_while_its_cancellation_can_lose(world: World) -> None:
    sender = world.sender()
    world.provider.response, world.provider.lags = RpcUnavailableError("timeout"), True
    entry = submit(sender, world.gift)
    world.await_mining()
    sender.cancel(entry.number)
    world.provider.response, world.provider.lags = None, False
    assert sender.send(world.gift).tx_hash == entry.latest.tx_hash
    assert (world.gifts(), world.count()) == (1, 1)


def test_unaffordable_call_is_not_signed(world: World) -> None:
    with pytest.raises(InsufficientFundsError):
        submit(world.sender(), replace(world.gift, value=10**18))
    assert world.sender().outbox.entries() == []


def test_invalid_transaction_does_not_block_the_account(world: World) -> None:
    sender = world.sender()
    invalid = replace(gift(world.wallet.address), gas=1)
    submit(sender, invalid)  # a simulation would raise its gas limit
    with pytest.raises(TransactionStatusUnknownError, match="intrinsic gas too low"):
        sender.send(invalid, timeout=0)
    sender.send(world.gift, timeout=10)
    world.mine(FINALITY)
    sender.tracker.refresh_all()
    assert [entry.state for entry in sender.outbox.entries()] == [TxState.REPLACED, TxState.FINAL]


@pytest.mark.slow
def test_interrupted_deployment_is_resumed_only_with_the_same_parameters(world: World) -> None:
    file = world.folder / "deployment.json"
    world.provider.lags = True
    with pytest.raises(TransactionStatusUnknownError):
        deploy(world.rpc, world.sender(), file, timeout=0)
    transactions = world.count()
    world.provider.lags = False
    deploy(world.rpc, world.sender(), world.folder / "other.json", Parameters(appeal_seconds=77))
    assert world.count() == 2 * transactions
    deploy(world.rpc, world.sender(), file)
    assert world.count() == 2 * transactions

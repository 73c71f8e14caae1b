"""A gateway moves a visitor's pay to where the visitor has signed, once, and only at a cost that it has reason for."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import NamedTuple
from unittest.mock import patch

import pytest

from hydra_node.chain.abi.reverts import RevertedError
from hydra_node.chain.addresses import ZERO_ADDRESS
from hydra_node.chain.bindings.structs import Result
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.forwarder import Forwarding, TokenMove, find_forwarding
from hydra_node.chain.contracts.verification import verify
from hydra_node.chain.rewards import Reward, RewardTree, claim
from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.tx.sender import Sender
from hydra_node.chain.tx.transactions import TransactionRejectedError
from hydra_node.chain.wallet.keystore import Wallet
from hydra_node.chain.wallet.secrets import SecretStore
from hydra_node.gateway.data.budget import SHARE, BudgetedRelayer, ResourceAmounts
from hydra_node.gateway.data.moves import MAX_ATTEMPTS, PayMover
from hydra_node.gateway.data.relayer import DAY_SECONDS
from hydra_node.gateway.data.uploads import RelayRefusedError
from hydra_node.p2p.host import Host
from tests.integration.gateway.test_relayer import AMPLE, Scene, accept, phone
from tests.support.browser import sponsored
from tests.support.chain.committee import decide, form_committee
from tests.support.validator.validators import HYDRA, World, running_world

pytestmark = pytest.mark.slow
LEAST = HYDRA // 1000
PAY = 5 * HYDRA
RECIPIENT = phone(99).address


class Signed(NamedTuple):
    move: TokenMove
    signature: bytes
    permit: bytes


@dataclass
class Gateway:
    """The parts of a gateway that move pay. Its visitors earn by computing, which takes no campaign."""

    world: World
    host: Host
    client: ChainClient
    earned: Counter[str] = field(default_factory=Counter)

    def start(self, budget: ResourceAmounts = AMPLE) -> PayMover:
        self.relayer = BudgetedRelayer(self.host, self.client, budget)
        self.relayer._load()
        self.store = SecretStore(self.world.folder / "moves" / self.client.address)
        return PayMover(self.relayer, self.store, LEAST, self.earned.__getitem__)

    def pay(self, visitor: Wallet) -> None:
        self.client.token.transfer(visitor.address, PAY)
        self.earned[visitor.address] += PAY

    @property
    def ether(self) -> int:
        return self.client.rpc.balance_of(self.client.address)

    @property
    def forwarding(self) -> Forwarding:
        found = find_forwarding(self.client)
        assert found is not None
        return found


def sign(mover: PayMover, owner: Wallet, recipient: str = RECIPIENT, subnet: str = "a") -> Signed:
    quote = mover.quote(owner.address, recipient, subnet)
    values = quote["move"]["message"]
    move = TokenMove(owner.address, recipient, values["amount"], values["deadline"])
    return Signed(move, owner.sign_typed_data(quote["move"]), owner.sign_typed_data(quote["permit"]))


@pytest.fixture
def world(tmp_path: Path) -> Iterator[World]:
    yield from running_world(tmp_path, block_time=0)


@pytest.fixture
async def gateway(world: World) -> AsyncIterator[Gateway]:
    world.fund("gateway", "other")
    async with Host.start(world.folder / "gateway" / "data") as host:
        yield Gateway(world, host, world.client("gateway"))


async def test_a_deployment_gains_the_forwarder_with_its_first_move_of_pay_for_data(world: World) -> None:
    world.fund("sponsor", "gateway", "other")
    client, sponsor, visitor = world.client("gateway"), world.client("sponsor"), phone(1)
    async with sponsored(world) as (host, campaign):
        form_committee(sponsor, campaign)
        scene = Scene(world, host, client, campaign)
        async with BudgetedRelayer(host, client, AMPLE).running() as relayer:
            await scene.opened(relayer)
            await asyncio.to_thread(accept, relayer, scene.draft(relayer, 1), 1)
            await scene.reach(relayer, "revealed")
        gateway = Gateway(world, host, client)
        with pytest.raises(RelayRefusedError, match="only after new pay"):
            sign(gateway.start(), visitor)
        tree = RewardTree(campaign, [Reward(visitor.address.lower(), PAY, bytes(32))])
        decide(sponsor, campaign, Result(tree.root, PAY, True, (), relayer.submissions.popitem()[1].cid))
        claim(sponsor, tree, visitor.address)

        async with Host.start(world.folder / "other" / "data") as elsewhere:
            with pytest.raises(RelayRefusedError, match="only after new pay"):
                sign(Gateway(world, elsewhere, world.client("other")).start(), visitor)
            mover = Gateway(world, elsewhere, client).start()  # as after a month, without a record of the submission
            signed = sign(mover, visitor)
            assert not gateway.forwarding.exists()
            mover.move(*signed, "a")
    assert [client.token.balance_of(each) for each in (visitor.address, RECIPIENT)] == [0, PAY]
    assert client.rpc.balance_of(visitor.address) == 0
    verify(client.rpc, client.deployment)


def test_nobody_redirects_or_replays_a_move(gateway: Gateway) -> None:
    visitor, mover = phone(1), gateway.start()
    gateway.pay(visitor)
    signed, ether = sign(mover, visitor), gateway.ether
    stranger = phone(2)
    diverted = replace(signed.move, recipient=stranger.address)
    message = gateway.forwarding.move_message(signed.move, 0)
    on_another_chain = visitor.sign_typed_data(message | {"domain": message["domain"] | {"chainId": 1}})
    for wrong in (
        signed._replace(move=diverted),
        Signed(diverted, stranger.sign_typed_data(gateway.forwarding.move_message(diverted, 0)), signed.permit),
        signed._replace(signature=on_another_chain),
        signed._replace(permit=signed.signature),
    ):
        with pytest.raises(RelayRefusedError, match="signature is not"):
            mover.move(*wrong, "a")
    other = Gateway(gateway.world, gateway.host, gateway.world.client("other"), gateway.earned)
    with pytest.raises(RelayRefusedError, match="signature is not"):
        other.start().move(*signed, "a")
    for lost in (ZERO_ADDRESS, gateway.client.token.address, gateway.client.escrow.address, gateway.forwarding.address):
        with pytest.raises(RelayRefusedError, match="would be lost"):
            sign(mover, visitor, lost)
    assert gateway.ether == ether

    mover.move(*signed, "a")
    gateway.pay(visitor)
    with pytest.raises(RelayRefusedError, match="out of date"):
        mover.move(*signed, "a")
    assert gateway.client.token.balance_of(RECIPIENT) == PAY


def test_neither_a_permit_that_was_sent_first_nor_a_gift_blocks_a_move(gateway: Gateway) -> None:
    visitor, mover, token = phone(1), gateway.start(), gateway.world.client("other").token
    gateway.pay(visitor)
    signed = move, _, permit = sign(mover, visitor)
    spender = gateway.forwarding.address
    token.send("permit", move.owner, spender, move.amount, move.deadline, permit[64], permit[:32], permit[32:64])
    token.transfer(visitor.address, 1)
    mover.move(*signed, "a")
    assert token.balance_of(RECIPIENT) == PAY


def test_tokens_that_go_round_in_a_circle_cost_the_gateway_one_move(gateway: Gateway) -> None:
    first, second, mover = phone(1), phone(2), gateway.start()
    gateway.pay(first)
    requests = [sign(mover, first, second.address), sign(mover, first)]
    mover.move(*requests[0], "a")
    gateway.world.client("other").token.transfer(first.address, PAY)
    ether = gateway.ether
    for restarted in (mover, gateway.start()):
        for owner in (first, second):
            with pytest.raises(RelayRefusedError, match="only after new pay"):
                sign(restarted, owner, subnet="b")
        with pytest.raises(RelayRefusedError, match="only after new pay"):
            restarted.move(*requests[1], "b")
    assert gateway.ether == ether
    gateway.pay(first)
    mover.move(*sign(mover, first), "a")
    assert gateway.client.token.balance_of(RECIPIENT) == 2 * PAY
    listed = [(each.recipient, each.amount) for each in gateway.start().moves_of(first.address)]
    assert listed == [(second.address, PAY), (RECIPIENT, 2 * PAY)]


async def test_concurrent_requests_send_one_transaction(gateway: Gateway) -> None:
    visitor, mover = phone(1), gateway.start()
    gateway.pay(visitor)
    requests = [asyncio.to_thread(mover.move, *sign(mover, visitor, phone(10 + n).address), str(n)) for n in range(6)]
    outcomes = await asyncio.gather(*requests, return_exceptions=True)
    assert outcomes.count(None) == len(gateway.store.pending()) == 1
    assert gateway.client.sender is not None
    assert sum(each.call.title == "Forwarder.move" for each in gateway.client.sender.outbox.entries()) == 1


def test_only_transactions_that_were_signed_count_as_attempts(gateway: Gateway) -> None:
    visitor, mover = phone(1), gateway.start()
    gateway.pay(visitor)
    signed = sign(mover, visitor)
    unsent = [TransactionRejectedError("too expensive"), RevertedError("move", "Error", {}, "paused")] * MAX_ATTEMPTS
    mined = [RevertedError("move", "Error", {}, "spent first", transaction="0x1")] * MAX_ATTEMPTS
    for failure in (*unsent, *mined):
        with patch.object(gateway.client, "send", side_effect=failure), pytest.raises(type(failure)):
            mover.move(*signed, "a")
    with pytest.raises(RelayRefusedError, match="failed too often"):
        gateway.start().move(*signed, "b")


def test_moves_keep_to_a_days_budget_for_gas_also_across_a_restart(gateway: Gateway) -> None:
    for number in (1, 2):
        gateway.pay(phone(number))
    with pytest.raises(RelayRefusedError, match="gas budget"):
        sign(gateway.start(AMPLE._replace(gas=0)), phone(1))
    mover = gateway.start()
    signed = sign(mover, phone(2))
    mover.move(*sign(mover, phone(1)), "a")
    (spent,) = (int(each["gas"]) for each in gateway.store.pending().values())
    mover = gateway.start(AMPLE._replace(gas=SHARE * spent))
    with pytest.raises(RelayRefusedError, match="gas budget"):
        mover.move(*signed, "a")
    gateway.relayer.now += DAY_SECONDS
    mover.move(*signed, "a")


def test_on_a_public_chain_a_strangers_code_gets_no_more_gas_than_the_limit(gateway: Gateway) -> None:
    rpc = Rpc(gateway.world.chain.rpc_url)
    rpc.treat_as_public()
    assert gateway.client.sender is not None
    sender = Sender(rpc, gateway.client.sender.wallet, gateway.world.folder / "public")
    with pytest.raises(RevertedError, match="needs more than 30,000 gas"):
        sender.send(gateway.client.token.call("transfer", RECIPIENT, 1, gas=30_000), is_capped=True)
    assert sender.outbox.entries() == []

    visitor, mover = phone(1), gateway.start()
    gateway.pay(visitor)
    gateway.forwarding.create()
    creation = gateway.client.sender.outbox.entries()[-1].call
    assert creation.gas == pytest.approx(1.2 * 750_000, rel=0.05)  # the guide's figure, with the sender's margin
    sender.send(gateway.forwarding.call(*sign(mover, visitor)), is_capped=True)
    assert gateway.client.token.balance_of(RECIPIENT) == PAY

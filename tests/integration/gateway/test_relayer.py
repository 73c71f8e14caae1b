"""The relayer's budget, refusals and commitments on a chain."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass, replace
from functools import partial
from itertools import count
from pathlib import Path

import pytest
from eth_account import Account

from hydra_node.campaigns.contributing.admission import revoke_authorization
from hydra_node.campaigns.create import MIN_DEFAULT_ITEMS
from hydra_node.campaigns.invitations import invite
from hydra_node.chain.abi.reverts import RevertedError
from hydra_node.chain.bindings.events import Committed, Revealed, Revoked
from hydra_node.chain.contracts import actions, lifecycle
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.tx import sender
from hydra_node.chain.tx.transactions import ContractCall
from hydra_node.chain.wallet.keystore import Wallet
from hydra_node.escrow.documents import fetch_policy
from hydra_node.gateway.data.budget import BudgetedRelayer, ResourceAmounts, UnsignedUpload
from hydra_node.gateway.data.relayer import DAY_SECONDS
from hydra_node.gateway.data.uploads import RelayRefusedError
from hydra_node.gateway.service import GatewayOptions
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.p2p.host import Host
from hydra_node.protocol.campaigns.capacity import LEAST_ROOM
from hydra_node.protocol.campaigns.policy import FEE_ITEMS
from tests.support.browser import sponsored
from tests.support.chain.committee import form_committee, skip_time
from tests.support.items import raw_item
from tests.support.validator.campaigns import commit_for
from tests.support.validator.sponsor import Sponsor
from tests.support.validator.validators import HYDRA, OFFER, TERMS, World, eventually, quiet, running_world

pytestmark = pytest.mark.slow
AMPLE = ResourceAmounts(1000 * HYDRA, 10**19, 2**30)


@dataclass
class Scene:
    world: World
    host: Host
    client: ChainClient
    campaign: int

    def draft(self, relayer: BudgetedRelayer, number: int, *, data: int = 0) -> UnsignedUpload:
        found = [raw_item(bytes([data or number, index] * 32), 0) for index in range(12)]
        return relayer.draft(self.campaign, found, account=phone(number).address, subnet="a")

    async def opened(self, relayer: BudgetedRelayer) -> None:
        await eventually(relayer.open_campaigns, "the policy")

    async def reach(self, relayer: BudgetedRelayer, stage: str) -> None:
        await eventually(
            lambda: {relayer.status(each)["stage"] for each in relayer.submissions.values()} == {stage}, stage, 60
        )


def phone(number: int) -> Wallet:
    return Wallet.from_key(bytes([number]) * 32)


def accept(relayer: BudgetedRelayer, draft: UnsignedUpload, signer: int) -> None:
    relayer.accept(draft, phone(signer).sign_typed_data(draft.authorization))


@pytest.fixture
def world(tmp_path: Path) -> Iterator[World]:
    yield from running_world(tmp_path)


@pytest.fixture
async def scene(world: World) -> AsyncIterator[Scene]:
    world.fund("sponsor", "gateway")
    async with sponsored(world) as (host, campaign):
        form_committee(world.client("sponsor"), campaign)
        yield Scene(world, host, world.client("gateway"), campaign)


async def test_budget_holds_against_concurrent_requests_and_restarts(scene: Scene) -> None:
    client, budget = scene.client, AMPLE._replace(tokens=40 * HYDRA)
    before = client.token.balance_of(client.address)
    async with BudgetedRelayer(scene.host, client, budget).running() as relayer:
        await scene.opened(relayer)
        drafts = [await asyncio.to_thread(scene.draft, relayer, number) for number in range(1, 13)]
        requests = [asyncio.to_thread(accept, relayer, each, number) for number, each in enumerate(drafts, 1)]
        refusals = [each for each in await asyncio.gather(*requests, return_exceptions=True) if each]
        assert 0 < len(refusals) < 10 and all("token budget" in str(each) for each in refusals)
        await scene.reach(relayer, "revealed")
    spent = before - client.token.balance_of(client.address)
    assert 0 < spent <= budget.tokens // 4
    async with BudgetedRelayer(scene.host, client, budget._replace(tokens=4 * spent)).running() as relayer:
        await scene.opened(relayer)
        with pytest.raises(RelayRefusedError, match="token budget"):
            await asyncio.to_thread(scene.draft, relayer, 20)
        skip_time(client, OFFER.duration)
        await eventually(lambda: not relayer.open_campaigns(), "the close")
        with pytest.raises(RelayRefusedError, match="not accepting"):
            await asyncio.to_thread(scene.draft, relayer, 20)

        # Without a result, the data is deleted a day after the campaign's end.
        first = next(iter(relayer.submissions.values()))
        cids = {Cid.parse(each.cid) for each in relayer.submissions.values()}
        assert cids <= scene.host.store.pins()
        skip_time(client, 365 * DAY_SECONDS)
        await asyncio.to_thread(lifecycle.advance, client, scene.campaign)
        await scene.reach(relayer, "unscored")
        skip_time(client, 2 * DAY_SECONDS)
        await eventually(lambda: not relayer.submissions, "the deletion", 60)
        assert not any(map(scene.host.store.has, cids))

        # The contributor can still revoke, without a record and without gas.
        owner = next(each for each in map(phone, range(1, 13)) if each.address == first.account)
        message = revoke_authorization(client, scene.campaign, first.commitment)
        revoke = partial(relayer.revoke, scene.campaign, first.account, first.commitment)
        with pytest.raises(RelayRefusedError, match="signature is not"):
            await asyncio.to_thread(revoke, phone(20).sign_typed_data(message))
        for _ in range(2):
            await asyncio.to_thread(revoke, owner.sign_typed_data(message))
        assert [(each.contributor, each.deferred) for each in client.history.find(Revoked)] == [(first.account, True)]


async def test_a_revoked_submission_is_erased_and_may_be_sent_again(scene: Scene) -> None:
    async with BudgetedRelayer(scene.host, scene.client, AMPLE).running() as relayer:
        await scene.opened(relayer)
        draft = scene.draft(relayer, 1)
        await asyncio.to_thread(accept, relayer, draft, 1)
        await scene.reach(relayer, "revealed")
        sent = draft.submission
        signature = phone(1).sign_typed_data(revoke_authorization(scene.client, scene.campaign, sent.commitment))
        await asyncio.to_thread(relayer.revoke, scene.campaign, sent.account, sent.commitment, signature)
        await scene.reach(relayer, "revoked")
        await eventually(lambda: not scene.host.store.has(Cid.parse(sent.cid)), "the erasure", 60)
        await asyncio.to_thread(accept, relayer, scene.draft(relayer, 1), 1)


async def test_a_withdrawal_that_has_reverted_on_the_chain_is_not_paid_for_again(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    client, visitor = scene.client, phone(1)
    async with BudgetedRelayer(scene.host, client, AMPLE).running() as relayer:
        await scene.opened(relayer)
        draft = scene.draft(relayer, 1)
        await asyncio.to_thread(accept, relayer, draft, 1)
        await scene.reach(relayer, "revealed")

    # As with an account whose own code burns gas only once it is in a block.
    monkeypatch.setattr(sender, "simulate", lambda *_: 30_000)
    commitment = draft.submission.commitment
    signature = visitor.sign_typed_data(revoke_authorization(client, scene.campaign, commitment))
    with pytest.raises(RevertedError) as failure:
        await asyncio.to_thread(relayer.revoke, scene.campaign, visitor.address, commitment, signature)
    assert failure.value.transaction

    ether = client.rpc.balance_of(client.address)
    for each in (relayer, BudgetedRelayer(scene.host, client, AMPLE)):  # the second is as after a restart
        with pytest.raises(RelayRefusedError, match="has failed on the chain"):
            await asyncio.to_thread(each.revoke, scene.campaign, visitor.address, commitment, signature)
    assert client.rpc.balance_of(client.address) == ether


async def test_an_account_whose_code_refuses_its_signature_is_told_at_once(scene: Scene) -> None:
    client, visitor = scene.client, phone(1)

    def delegate_to(contract: str) -> None:
        fields = {"chainId": client.rpc.chain_id, "address": contract}
        signed = Account.sign_authorization(fields | {"nonce": next(nonces)}, bytes([1]) * 32)
        eth = client.rpc.w3.eth
        fees = {"gas": 100_000, "maxFeePerGas": 10**10, "maxPriorityFeePerGas": 10**9, "chainId": client.rpc.chain_id}
        call = {"to": client.address, "nonce": eth.get_transaction_count(helper.address), "authorizationList": [signed]}
        eth.wait_for_transaction_receipt(eth.send_raw_transaction(helper.sign_transaction(fees | call).raw_transaction))

    helper, nonces = Account.from_key(bytes([9]) * 32), count()
    client.send(actions.gas_transfer(helper.address, 10**16))
    async with BudgetedRelayer(scene.host, client, AMPLE).running() as relayer:
        await scene.opened(relayer)
        first = scene.draft(relayer, 1)
        await asyncio.to_thread(accept, relayer, first, 1)
        await scene.reach(relayer, "revealed")
        commitment = first.submission.commitment
        signature = visitor.sign_typed_data(revoke_authorization(client, scene.campaign, commitment))
        withdraw = partial(relayer.revoke, scene.campaign, visitor.address, commitment, signature)

        delegate_to(client.token.address)  # which has no isValidSignature
        for request in (partial(accept, relayer, scene.draft(relayer, 1, data=2), 1), withdraw):
            with pytest.raises(RelayRefusedError, match="smart account"):
                await asyncio.to_thread(request)
        assert len(relayer.submissions) == 1

        # PUSH4 0x1626ba7e, shifted to the left and returned, after the nine bytes that deploy it.
        agreeing = bytes.fromhex("600e8060095f395ff3" + "631626ba7e60e01b5f5260205ff3")
        delegate_to(client.send(ContractCall("creation", None, agreeing)).contract)
        await asyncio.to_thread(withdraw)
        await scene.reach(relayer, "revoked")


async def test_withdrawing_does_not_renew_an_invitation_without_end(scene: Scene) -> None:
    await asyncio.to_thread(invite, scene.world.client("sponsor"), scene.campaign, [phone(1).address], 12)
    async with BudgetedRelayer(scene.host, scene.client, AMPLE).running() as relayer:
        await scene.opened(relayer)
        for _ in range(2):
            draft = scene.draft(relayer, 1)
            sent = draft.submission
            await asyncio.to_thread(accept, relayer, draft, 1)
            await eventually(partial(scene.client.history.find, Committed, commitment=sent.commitment), "the commit")
            signature = phone(1).sign_typed_data(revoke_authorization(scene.client, scene.campaign, sent.commitment))
            await asyncio.to_thread(relayer.revoke, scene.campaign, sent.account, sent.commitment, signature)
        with pytest.raises(RelayRefusedError, match="no more fees"):
            scene.draft(relayer, 1)
        scene.draft(relayer, 2)


async def test_fees_are_not_paid_with_the_browsers_money(scene: Scene) -> None:
    balance = scene.client.token.balance_of(scene.client.address)
    async with BudgetedRelayer(scene.host, scene.client, AMPLE, owed=lambda: balance).running() as relayer:
        await scene.opened(relayer)
        with pytest.raises(RelayRefusedError, match="short of tokens"):
            await asyncio.to_thread(scene.draft, relayer, 1)


@pytest.mark.smoke
async def test_refusals_and_a_front_run_commitment(scene: Scene) -> None:
    async with BudgetedRelayer(scene.host, scene.client, AMPLE, [scene.campaign + 1]).running() as relayer:
        with pytest.raises(RelayRefusedError, match="not accepting"):
            scene.draft(relayer, 1)
    async with BudgetedRelayer(scene.host, scene.client, AMPLE._replace(gas=1)).running() as relayer:
        await scene.opened(relayer)
        with pytest.raises(RelayRefusedError, match="gas budget"):
            scene.draft(relayer, 1)
    async with BudgetedRelayer(scene.host, scene.client, AMPLE).running() as relayer:
        await scene.opened(relayer)
        first, second, pins = scene.draft(relayer, 1), scene.draft(relayer, 1, data=2), scene.host.store.pins()
        again = scene.draft(relayer, 1)
        with pytest.raises(RelayRefusedError, match="signature is not"):
            accept(relayer, first, signer=2)
        assert scene.host.store.pins() == pins
    await asyncio.to_thread(accept, relayer, first, 1)
    with pytest.raises(RelayRefusedError, match="still being sent"):
        accept(relayer, second, signer=1)
    with pytest.raises(RelayRefusedError, match="already been submitted"):
        accept(relayer, again, signer=1)
    scene.draft(relayer, 2, data=1)  # another person may give the same answers

    stored = relayer.submissions[first.submission.id]
    commit_for(scene.world.client("sponsor"), scene.campaign, stored.account, stored.lot, stored.signature)
    async with BudgetedRelayer(scene.host, scene.client, AMPLE).running() as relayer:
        with pytest.raises(RelayRefusedError, match="out of date"):
            accept(relayer, second, signer=1)
        await scene.reach(relayer, "revealed")


async def test_a_decoy_commitment_does_not_cost_the_gateway_its_bond(scene: Scene) -> None:
    attacker = scene.world.client("sponsor")
    async with BudgetedRelayer(scene.host, scene.client, AMPLE).running() as relayer:
        await scene.opened(relayer)
    found = [raw_item(bytes([1, index] * 32), 0) for index in range(12)]
    draft = relayer.draft(scene.campaign, found, account=attacker.address, subnet="a")
    assert attacker.sender is not None
    signature = attacker.sender.wallet.sign_typed_data(draft.authorization)
    await asyncio.to_thread(relayer.accept, draft, signature)
    with actions.ensure_allowance(attacker, attacker.submissions.address, 50 * HYDRA):
        decoy = attacker.submissions.commit(scene.campaign, draft.submission.lot, 10 * HYDRA).event(Committed)
    own = commit_for(scene.client, scene.campaign, attacker.address, draft.submission.lot, signature)
    attacker.submissions.revoke(decoy.submission_id)
    async with BudgetedRelayer(scene.host, scene.client, AMPLE).running() as relayer:
        await scene.reach(relayer, "revealed")
    assert scene.client.history.find(Revealed, submission_id=own)


async def test_the_default_budget_serves_a_default_campaign_but_does_not_fill_it(scene: Scene) -> None:
    """The fees are highest for the fewest items wanted, in the least room. The lots have the advised size."""
    wanted = MIN_DEFAULT_ITEMS
    fee = FEE_ITEMS * (OFFER.reward - OFFER.validator_fee) // wanted
    terms = replace(TERMS, bond=2 * HYDRA, max_total_items=LEAST_ROOM * wanted, stranger_fee=fee)
    sponsor = Sponsor(scene.host, scene.world.client("sponsor"), quiet)
    campaign = await sponsor.open_campaign(await fetch_policy(scene.client, scene.host, scene.campaign), OFFER, terms)
    form_committee(sponsor.client, campaign)
    budget = AMPLE._replace(tokens=int(GatewayOptions().relay_budget) * HYDRA)

    def submit(number: int, count: int) -> None:
        found = [raw_item(bytes([number, index] * 32), 0) for index in range(count)]
        sender = {"account": phone(number).address, "subnet": str(number)}
        accept(relayer, relayer.draft(campaign, found, **sender), number)

    async with BudgetedRelayer(scene.host, scene.client, budget, [campaign]).running() as relayer:
        await scene.opened(relayer)
        for number in range(1, 6):
            await asyncio.to_thread(submit, number, 20)
        await scene.reach(relayer, "revealed")
        with pytest.raises(RelayRefusedError, match="no more fees"):
            await asyncio.to_thread(submit, 6, 60)

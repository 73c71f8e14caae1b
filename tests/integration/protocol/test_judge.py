"""A campaign's judge and a relayed submission, with votes cast by direct calls."""

import asyncio
import contextlib
import io
import re
from collections.abc import AsyncIterator, Iterator
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from hydra_node.campaigns.contributing.admission import commit_authorization
from hydra_node.campaigns.contributing.submit import commitment_of
from hydra_node.chain.bindings.base import ContractEvent
from hydra_node.chain.bindings.events import Committed, RoundOpened
from hydra_node.chain.contracts import actions, lifecycle
from hydra_node.chain.rewards import claim
from hydra_node.chain.wallet.keystore import Wallet
from hydra_node.datasets.items import pack
from hydra_node.errors import UnsupportedModelError
from hydra_node.ipfs.blockstore import tags
from hydra_node.ipfs.ipld import unixfs
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.p2p.host import Host
from hydra_node.p2p.tasks import in_background
from hydra_node.protocol.campaigns.arrival_checks import CheckedSubmission, fetch_checks, serve_checks
from hydra_node.protocol.claims import reward_tree, settle_bonds
from hydra_node.protocol.scoring_models.catalog import VARIABLE, in_folder, require_trusted
from hydra_validator.campaign.arrival_checks import CheckLog
from hydra_validator.campaign.judge import CampaignJudge
from hydra_validator.committee.judge import Opinion, ProposedResult, Services, UnsuitableJobError, VoteInputs
from hydra_validator.scoring.report import verify
from tests.support.chain.committee import decide, form_committee, skip_time, stranger_lot
from tests.support.ipfs.files import import_with_wrapped_leaves
from tests.support.training.pretrained import save_model
from tests.support.validator.campaigns import HONEST_PRICES, SALT, commit_for, open_campaign
from tests.support.validator.sponsor import Sponsor
from tests.support.validator.tiny_models import TEXTS, random_items
from tests.support.validator.validators import HYDRA, OFFER, TERMS, WINDOW, World, quiet, running_world

pytestmark = pytest.mark.slow

CHALLENGER = "0x" + "c" * 40
PRICE = 5 * HYDRA  # at which one submission is worth an appeal
NEVER = 2**40
LONG_DIGEST_CID = "bafkreii" + "a" * 53


@pytest.fixture
def world(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[World]:
    monkeypatch.setattr("hydra_validator.campaign.judge.MAX_STALL_SECONDS", 0.05)
    yield from running_world(tmp_path, block_time=0)


@contextlib.asynccontextmanager
async def validator(world: World) -> AsyncIterator[Services]:
    world.fund("sponsor", "val")
    async with Host.start(world.folder / "host") as host:
        yield Services.create(host, world.client("val"), quiet)


async def assess(services: Services, job: int) -> float:
    services.watch.client.history.refresh()
    return await CampaignJudge(services, job).assess()


async def open_round(world: World, services: Services, *cids: str) -> tuple[CampaignJudge, ContractEvent, Cid]:
    """Reveal one valid payload and then `cids`. Return a judge, the `RoundOpened` event and the payload."""
    client, campaign = services.watch.client, await open_campaign(world, services.host)
    form_committee(client, campaign.id)
    data = campaign.data()
    valid = await asyncio.to_thread(services.host.ipfs.add, data.payload)
    committed = await campaign.commit(client, [data.reveal_args(cid) for cid in (str(valid), *cids)])
    await campaign.reveal(client, committed)
    skip_time(client, OFFER.duration)
    lifecycle.advance(client, campaign.id)
    client.history.refresh()
    return CampaignJudge(services, campaign.id), client.history.find(RoundOpened)[0], valid


async def test_an_invalid_cid_is_the_fault_of_its_author(world: World) -> None:
    async with validator(world) as services:
        judge, opened, _ = await open_round(world, services, LONG_DIGEST_CID)
        held = await judge.holdings(opened, NEVER)
        assert held[0] == 0b11
        inputs = VoteInputs(opened, 1, 1, ((1, held),))
        result = (await judge.ballot(inputs, None)).result
        assert result.total >= HONEST_PRICES * TERMS.price
        for cid in (LONG_DIGEST_CID, "", "\0é"):
            proposal = ProposedResult(inputs, replace(result, evidence_cid=cid), CHALLENGER)
            assert await judge.check(proposal, NEVER) is Opinion.FALSE
            assert (await judge.ballot(inputs, proposal)).fault


async def test_a_submission_is_held_only_while_its_blocks_are_stored(world: World) -> None:
    async with validator(world) as services:
        judge, opened, payload = await open_round(world, services)
        store = services.host.store
        blocks = {cid: store.get(cid) for cid in store.walk(payload)}
        assert (await judge.holdings(opened, NEVER))[0] == 1
        store.discard(*(pin for pin in store.pins() if tags.read(store, pin)[1] == payload))
        assert (await judge.holdings(opened, NEVER))[0] == 0
        store.put_all(blocks)
        assert (await judge.holdings(opened, NEVER))[0] == 1
        store.gc()
        assert all(map(store.has, blocks))


async def test_campaigns_that_could_not_be_scored_are_declined(world: World) -> None:
    async with validator(world) as services:
        campaign = await open_campaign(world, services.host)
        assert 0 < await assess(services, campaign.id) < WINDOW
        garbage = str(await campaign.sponsor.add(b"garbage"))
        for changes, max_items, reason in (
            ({"reference": garbage}, 200, "payload"),
            ({}, 5000, "too short"),
        ):
            policy = campaign.policy.replace(max_items=max_items, **changes)
            job = await campaign.sponsor.open_campaign(
                policy, OFFER, replace(TERMS, max_items=max_items, max_total_items=min(64 * max_items, 2**20))
            )
            with pytest.raises(UnsuitableJobError, match=reason):
                await assess(services, job)
        job = await campaign.sponsor.open_campaign(campaign.policy, OFFER, replace(TERMS, max_items=20, price=1))
        shown = await replace(campaign, id=job).submitter(services.host, "val").policy()
        assert (shown.max_items, shown.price_wei) == (20, 1), "the terms on chain prevail"
        services.host.store.read_quota = lambda: 10**6
        with pytest.raises(UnsuitableJobError, match="disk"):
            await assess(services, campaign.id)


async def test_wallet_without_funds_is_paid_and_cannot_be_censored(world: World) -> None:
    async with validator(world) as services:
        host, client, phone, sponsor = services.host, services.watch.client, Wallet.create(), world.client("sponsor")
        campaign = await open_campaign(world, host, price_wei=PRICE)
        form_committee(client, campaign.id)
        dead, data = await campaign.commit(client, campaign.dead(1)), campaign.data()
        revealed = data.reveal_args(str(await asyncio.to_thread(host.ipfs.add, data.payload)))
        commitment = commitment_of(sponsor, campaign.id, phone.address, revealed, SALT)
        lot = stranger_lot(commitment, data.item_count)
        signature = phone.sign_typed_data(commit_authorization(sponsor, campaign.id, phone.address, lot))
        submission = commit_for(sponsor, campaign.id, phone.address, lot, signature)
        await asyncio.gather(campaign.reveal(sponsor, {submission: revealed}), campaign.reveal(client, dead))
        skip_time(client, OFFER.duration)
        lifecycle.advance(client, campaign.id)
        client.history.refresh()
        (opened,), judge = client.history.find(RoundOpened), CampaignJudge(services, campaign.id)

        def inputs(*reports: int) -> VoteInputs:
            return VoteInputs(opened, len(reports), 2, tuple((1, bitmap.to_bytes(8, "little")) for bitmap in reports))

        assert await judge.holdings(opened, NEVER) == (0b10).to_bytes(8, "little")
        ballot = await judge.ballot(honest := inputs(0b10, 0b10), None)
        total = ballot.result.total
        assert total >= HONEST_PRICES * PRICE and ballot.result.penalties == [0b01]
        again = await judge.ballot(inputs(0b10, 0b10, 0b01), ProposedResult(honest, ballot.result, CHALLENGER))
        assert again.result == ballot.result and again.witness != ballot.witness and not again.fault

        empty = (await judge.ballot(inputs(0, 0), None)).result
        assert (empty.total, empty.penalties) == (0, [0b11])
        for claimed, result, check, fault, reimbursed in (
            (honest, ballot.result, Opinion.HOLDS, False, 0),
            (honest, empty, Opinion.FALSE, True, 0),
            (inputs(0, 0), empty, Opinion.CENSORED, False, OFFER.validator_fee),
            (inputs(0b11, 0b11), empty, Opinion.WITHHELD, False, OFFER.validator_fee // 2),
        ):
            proposal = ProposedResult(claimed, result, CHALLENGER)
            assert await judge.check(proposal, NEVER) is check
            jury = await judge.ballot(honest, proposal)
            document = await asyncio.to_thread(host.ipfs.get_node, Cid.parse(jury.result.evidence_cid))
            paid = {leaf.account: int(leaf.cumulative) for leaf in verify(document, jury.result.root, total).leaves}
            assert (jury.fault, paid.get(CHALLENGER, 0)) == (fault, reimbursed)

        decide(client, campaign.id, ballot.result)
        sponsor.history.refresh()
        settle_bonds(sponsor, submission_id=submission)
        tree = await reward_tree(sponsor, host.ipfs, campaign.id)
        assert tree is not None
        assert claim(sponsor, tree, phone.address) == total
    assert client.token.balance_of(phone.address) == total
    actions.collect(sponsor)
    costs = (
        total + OFFER.validator_fee + client.escrow.opening_fee(OFFER.reward) + client.history.find(Committed)[1].fee
    )
    assert sponsor.token.balance_of(sponsor.address) == 10_000 * HYDRA - costs, "the bond came back"


async def test_withholding_a_copy_of_ones_own_data_costs_the_challenger_nothing(world: World) -> None:
    async with validator(world) as services:
        host, client = services.host, services.watch.client
        campaign = await open_campaign(world, host, price_wei=PRICE)
        form_committee(client, campaign.id)
        data = campaign.data()
        cids = (
            unixfs.import_stream(io.BytesIO(data.payload), host.store.put).cid,
            import_with_wrapped_leaves(data.payload, host.store.put).cid,
        )
        committed = await campaign.commit(client, [data.reveal_args(str(cid)) for cid in cids])
        await campaign.reveal(client, committed)
        skip_time(client, OFFER.duration)
        lifecycle.advance(client, campaign.id)
        client.history.refresh()
        (opened,), judge = client.history.find(RoundOpened), CampaignJudge(services, campaign.id)
        second, both = (VoteInputs(opened, 1, 1, ((1, bitmap.to_bytes(8, "little")),)) for bitmap in (0b10, 0b11))
        proposal = ProposedResult(second, (await judge.ballot(second, None)).result, CHALLENGER)
        result = (await judge.ballot(both, proposal)).result
        document = await asyncio.to_thread(host.ipfs.get_node, Cid.parse(result.evidence_cid))
        paid = {leaf.account: int(leaf.cumulative) for leaf in verify(document, result.root, result.total).leaves}
        assert (await judge.check(proposal, NEVER), paid.get(CHALLENGER)) == (Opinion.CENSORED, OFFER.validator_fee)


@pytest.mark.parametrize("tokenizer", ["trusted", "crafted"])
async def test_only_trusted_models_are_run(world: World, monkeypatch: pytest.MonkeyPatch, tokenizer: str) -> None:
    """A crafted tokenizer can pass the trial, and then make scores random or end the process."""
    folder = save_model("bert", world.folder / "model", max_position_embeddings=256)
    with pytest.raises(UnsupportedModelError, match="model is not a") as refusal:
        require_trusted({"encoder": {name: path.read_bytes() for name, path in in_folder(folder).items()}})
    monkeypatch.setenv(VARIABLE, ",".join(["another", *re.findall("[0-9a-f]{64}", str(refusal.value))]))
    if tokenizer == "crafted":
        (folder / "tokenizer.json").write_text((folder / "tokenizer.json").read_text().replace('"[UNK]": 1,', ""))
    async with validator(world) as services:
        sponsor = Sponsor(services.host, world.client("sponsor"), quiet)
        reference = await sponsor.add(pack(random_items(TEXTS, 40, np.random.default_rng(1))))
        pinned = {"encoder": await sponsor.add_model("tiny", in_folder(folder))}
        campaign = await open_campaign(
            world, services.host, columns=TEXTS.columns, reference=str(reference), models=pinned
        )
        if tokenizer == "trusted":
            assert await assess(services, campaign.id) > 0
        else:
            with pytest.raises(UnsuitableJobError, match="not a trusted one"):
                await assess(services, campaign.id)


async def test_a_juror_scores_a_campaign_whose_terms_it_would_have_declined(world: World) -> None:
    async with validator(world) as services:
        client, campaign = services.watch.client, await open_campaign(world, services.host)
        policy = campaign.policy.replace(max_items=5000)
        job = await campaign.sponsor.open_campaign(
            policy, OFFER, replace(TERMS, max_items=5000, max_total_items=64 * 5000)
        )
        with pytest.raises(UnsuitableJobError, match="too short"):
            await assess(services, job)
        form_committee(client, job)
        actions.commit_submission(client, job, stranger_lot(bytes(32)))
        skip_time(client, OFFER.duration)
        lifecycle.advance(client, job)
        assert await assess(services, job) < WINDOW


async def test_submissions_are_checked_while_a_campaign_is_open_and_after_a_restart(world: World) -> None:
    async with validator(world) as services:
        host, client = services.host, services.watch.client
        campaign = await open_campaign(world, host)
        form_committee(client, campaign.id)
        data = campaign.data()
        log = CheckLog(services, campaign.id)
        serve_checks(host, lambda _, submissions: log.read(submissions), may_read=lambda *_: True)

        async def submit_and_check(*, raw_leaves: bool) -> CheckedSubmission:
            """Start a new judge, as after a restart, and return its check of a new submission."""
            if raw_leaves:
                cid = unixfs.import_stream(io.BytesIO(data.payload), host.store.put).cid
            else:
                cid = import_with_wrapped_leaves(data.payload, host.store.put).cid
            committed = await campaign.commit(client, [data.reveal_args(str(cid))])
            await campaign.reveal(client, committed)
            client.history.refresh()
            judge = CampaignJudge(services, campaign.id)
            async with in_background(services.watch.run(), judge.run(), judge.follow()), asyncio.timeout(300):
                await services.watch.until(lambda: log.read(list(committed)))
            async with Host.start(world.folder / "reviewer", bootstrap=[str(host.address)]) as reviewer:
                [[check]] = [
                    each async for each in fetch_checks(reviewer, [host.peer_id], campaign.id, [1, *committed])
                ]
            return check

        original = await submit_and_check(raw_leaves=True)
        copy = await submit_and_check(raw_leaves=False)
    accepted = [place for place, item in enumerate(original.items) if not item.reason]
    assert len(accepted) >= HONEST_PRICES and any(item.anomaly for item in original.items)
    assert {copy.items[place].reason for place in accepted} == {"exact-duplicate"}

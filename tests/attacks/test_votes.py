"""Attempts to split or stall a vote with the files that accusations name, against real validators."""

import asyncio
import contextlib
import random
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from examples.demo.adversaries.validator import FalseResult
from hydra_node.chain.bindings import events
from hydra_node.chain.bindings.structs import Ballot
from hydra_node.chain.contracts import actions
from hydra_node.chain.enums import Review
from hydra_node.compute.engine.state import checkpoint_buffers
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.ipfs.ipld.links import decode_links
from hydra_node.ipfs.ipld.unixfs import CHUNK_BYTES, cid_of
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.p2p.exchange.blocks import FETCH_SECONDS
from hydra_node.p2p.host import API_FILE, Host
from hydra_node.p2p.tasks import in_background
from hydra_node.protocol.jobs.certified_head import certified_head_of
from hydra_node.protocol.jobs.registration import stake_up_to
from hydra_node.runner.accusations import Judgment, max_evidence_bytes
from hydra_node.runner.replay import Offense
from hydra_validator.audit.judge import TrainingJudge
from hydra_validator.audit.settlement import JudgedAccusation, VoterReport
from hydra_validator.committee.judge import ProposedResult, VoteInputs
from tests.attacks.accounts import close_accounts
from tests.support.validator.audited_job import RATE, STAKE, AuditedJob, Seat, audited_job
from tests.support.validator.coalition import coalition
from tests.support.validator.scripted_swarm import negated
from tests.support.validator.validators import HYDRA, World, running_world

pytestmark = pytest.mark.slow
Outcome = Callable[..., None]
APPEALS = pytest.mark.parametrize("world", [900], indirect=True, ids=["appeals"])
BOND = STAKE // 4


@pytest.fixture
def world(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[World]:
    yield from running_world(tmp_path, block_time=0, appeal_seconds=getattr(request, "param", 0), grace_seconds=900)


async def accuse_at_the_limits(job: AuditedJob, accuser: str, *, warm: str) -> int:
    """Name files around the size limit, which only the validator `warm` has already. Return the wei of the bonds."""
    limit = max_evidence_bytes(job.job.spec)
    sizes = [limit - 1, limit, limit + 1, 2 * limit + 4 * CHUNK_BYTES + 1]
    data = random.Random(1).randbytes(max(sizes))
    await asyncio.to_thread(stake_up_to, job.client(accuser), STAKE + len(sizes) * BOND)
    with IpfsClient((job.agents[warm].folder / API_FILE).read_text(encoding="ascii")) as ipfs:
        for size in sizes:
            await asyncio.to_thread(ipfs.add, data[:size], pin=False)
            await job.accuse_file(accuser, str(await asyncio.to_thread(job.host.ipfs.add, data[:size])))
    return len(sizes) * BOND


async def test_files_at_the_size_limit_do_not_shield_a_cheat(world: World, outcome: Outcome) -> None:
    committee = {"cold": Seat(9), "warm": Seat(9)}
    async with audited_job(world, committee, "eve", "ann", min_trainers=1) as job, coalition(job, "eve") as eve:
        swarm = await eve.swarm()
        bonds = await accuse_at_the_limits(job, "eve", warm="warm")
        await job.train("ann")
        await eve.publish(swarm, [await asyncio.to_thread(swarm.step, {eve.peer("eve"): negated})])
        accounts = await close_accounts(job, "eve")
    outcome("a cheat names oversized files that half of the committee already has", **accounts.row())
    assert accounts.gain("eve") == -STAKE - bonds
    assert not any(each.vote.attempt for each in job.sponsor.history.find(events.VoteOpened)), "no jury was needed"


@APPEALS
async def test_files_at_the_size_limit_do_not_shield_a_captured_committee(world: World, outcome: Outcome) -> None:
    """The committee has 31% of the stake, so the jury needs both of the others."""
    async with (
        audited_job(world, {"liar": Seat(agent=FalseResult)}, "ann", "cold", "warm", min_trainers=1) as job,
        coalition(job, "ann") as ann,
    ):
        jurors = [job.validate(name, stake=1000 * HYDRA) for name in ("cold", "warm")]
        swarm = await ann.swarm()
        await job.until(lambda: all(each.reported("staked") for each in jurors), "the jurors' stake")
        bonds = await accuse_at_the_limits(job, "liar", warm="warm")
        await ann.train(swarm, 8)
        accounts = await close_accounts(job, "liar")
        assert (await job.event(events.RoundSettled)).review == Review.FAULTED
    outcome("a captured committee names oversized files that one juror already has", **accounts.row())
    assert accounts.profit["liar"] < -bonds and accounts.profit["ann"] == 96 * RATE and accounts.document.model


class UpholdsUnseen(FalseResult):
    """Reports that it upholds the first accusation, so that whoever checks its false result needs that file."""

    async def _holdings(self, opened: events.VoteOpened) -> bytes:
        return VoterReport(self._segments(), {0: JudgedAccusation(Judgment({self._me: Offense.GRADIENT}))}).encode()

    async def _ballot(self, inputs: VoteInputs, contested: ProposedResult | None) -> Ballot:
        without_it = ((inputs.quorum, VoterReport(self._segments()).encode()),)
        return await super()._ballot(replace(inputs, reports=without_it), None)

    def _segments(self) -> int:
        return len(certified_head_of(self._history, self._job_id).certifications)


@pytest.mark.parametrize("world", [60], indirect=True, ids=["appeals"])
async def test_a_file_that_trickles_does_not_shield_a_captured_committee(world: World, outcome: Outcome) -> None:
    """The file neither arrives nor stalls, so that no check of the result ever ends."""
    committee = {"liar": Seat(agent=UpholdsUnseen)}
    async with (
        audited_job(world, committee, "ann", "first", "second", min_trainers=1, window=40) as job,
        coalition(job, "ann") as ann,
    ):
        jurors = [job.validate(name, stake=1000 * HYDRA) for name in ("first", "second")]
        swarm = await ann.swarm()
        await job.until(lambda: all(each.reported("staked") for each in jurors), "the jurors' stake")
        async with Host.start(world.folder / "offline") as offline:
            root = await asyncio.to_thread(offline.ipfs.add, random.Random(1).randbytes(16 << 20))
            links = decode_links(root, offline.store.get(root))
            blocks = {cid: offline.store.get(cid) for cid in (root, *links)}

        async def trickle() -> None:
            for cid, block in blocks.items():
                await asyncio.to_thread(job.host.store.put, cid, block)
                await asyncio.sleep(FETCH_SECONDS / 2)

        async with in_background(trickle()):
            await job.accuse_file("liar", str(root))
            await ann.train(swarm, 8)
            accounts = await close_accounts(job, "liar")
        assert (await job.event(events.RoundSettled)).review == Review.FAULTED
    outcome("a captured committee sends the evidence for its result slowly", **accounts.row())
    assert accounts.profit["liar"] < -BOND and accounts.profit["ann"] == 96 * RATE


@APPEALS
async def test_silent_providers_do_not_make_a_jury_cut_the_pay(
    world: World, outcome: Outcome, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The sponsor appeals a true result. Its peers announce every segment, and then keep the juror waiting."""
    steps = 24
    for module in ("audited_job", "coalition"):  # a stake that allows only one step in a segment
        monkeypatch.setattr(f"tests.support.validator.{module}.STAKE", 33 * HYDRA)
    # The moles' records outlive the test. Renewing them would swamp this event loop, which the bootstrap peer shares.
    monkeypatch.setattr("hydra_node.p2p.dht.service.REPUBLISH_SECONDS", 3600.0)
    terms = {"min_trainers": 1, "steps": steps, "rate": HYDRA, "window": 60, "audit_rate": 0.0}
    async with (
        audited_job(world, {"val": Seat()}, "ann", "juror", **terms) as job,
        coalition(job, "ann") as ann,
        contextlib.AsyncExitStack() as stack,
    ):
        juror = job.validate("juror", stake=2000 * HYDRA, discovers=True)
        swarm = await ann.swarm()
        await job.until(lambda: juror.reported("staked"), "the juror's stake")
        moles = []
        for number in range(12):
            starting = Host.start(world.folder / f"mole{number}", bootstrap=[str(job.host.address)])
            moles.append(await stack.enter_async_context(starting))
            monkeypatch.setattr(moles[-1].exchange._serving, "run", lambda *_: asyncio.Event().wait())
        for step in range(1, steps + 1):
            await ann.train(swarm, 1)
            await job.certified(step)
            segment = Cid.parse(job.head.certifications[-1].certificate.segment_cid)
            await asyncio.gather(*(mole.exchange.provide(segment) for mole in moles))
        proposed = await job.event(events.ResultProposed)
        await asyncio.to_thread(actions.appeal, job.sponsor, job.job.job_id, proposed.round)
        assert (await job.event(events.AppealDecided)).review == Review.UPHELD
        await job.skip_appeals(proposed.round)
        accounts = await close_accounts(job, "sponsor")
    outcome("a sponsor appeals, and slows the jury's downloads", **accounts.row())
    assert accounts.profit["ann"] == 12 * steps * HYDRA


@APPEALS
async def test_naming_the_model_in_an_accusation_does_not_delete_it(
    world: World, outcome: Outcome, monkeypatch: pytest.MonkeyPatch
) -> None:
    """On a public chain, a round is cleaned up once it is final, when the next one may have stored the model."""
    clean_up = TrainingJudge._clean_up_round
    cleaned: list[int] = []

    async def clean_up_late(judge: TrainingJudge, settled: events.RoundSettled) -> None:
        watch = judge.services.watch
        await watch.until(lambda: watch.find(events.ResultProposed, round=2))
        await clean_up(judge, settled)
        cleaned.append(settled.round)

    monkeypatch.setattr(TrainingJudge, "_clean_up_round", clean_up_late)
    async with audited_job(world, {"val": Seat()}, "eve", min_trainers=1) as job, coalition(job, "eve") as eve:
        swarm = await eve.swarm()
        steps = await asyncio.to_thread(swarm.train, 8)
        model = b"".join(checkpoint_buffers(job.job.program, swarm.state.parameters, 8))
        await job.accuse_file("eve", str(cid_of(model)))
        await eve.publish(swarm, steps)
        await job.event(events.ResultProposed, round=1)
        await job.accuse_file("eve", "a reason for a second round")
        await job.skip_appeals(1)
        await job.until(lambda: cleaned, "the cleanup")
        await job.skip_appeals(2)
        accounts = await close_accounts(job, "eve")
        assert accounts.document.model == str(cid_of(model))
        assert await asyncio.to_thread(job.host.ipfs.cat, cid_of(model)) == model
    outcome("an accusation names the model, so that it is deleted with the evidence", **accounts.row())

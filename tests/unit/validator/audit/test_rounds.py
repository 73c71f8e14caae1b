"""A round pays for valid certified segments, judges the accusations that precede it, and never guesses."""

import asyncio
import contextlib
import errno
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from unittest.mock import AsyncMock, Mock

import numpy as np
import pytest
from msgspec import structs

from hydra_node.chain.bindings.events import Accepted, Accused, JobOpened
from hydra_node.chain.bindings.structs import Result
from hydra_node.chain.contracts.beacon import SeedUnavailableError
from hydra_node.chain.contracts.ceilings import Ceilings, JobTooLargeError
from hydra_node.compute.engine.profiler import InsufficientMemoryError
from hydra_node.compute.engine.state import read_checkpoint
from hydra_node.ipfs.errors import ContentNotFoundError
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.ipfs.ipld.unixfs import cid_of
from hydra_node.p2p.identity import Identity
from hydra_node.p2p.tasks import in_background, race
from hydra_node.protocol import settlements
from hydra_node.protocol.jobs.segments import MAX_STEP_BYTES, encode_segment
from hydra_node.runner.accusations import Judgment
from hydra_node.runner.replay import Offense
from hydra_node.system.sandbox.process import CallLimits, SandboxFailedError
from hydra_validator.audit.judge import TrainingJudge
from hydra_validator.audit.replay_queue import ReplayQueue
from hydra_validator.audit.settlement import JudgedAccusation, VoterReport
from hydra_validator.committee.judge import MAX_REPORT_BYTES, Opinion, ProposedResult, UnsuitableJobError
from tests.support.sandbox import crash_in, hang, plant
from tests.support.validator.recorded_job import JOB_ID, QUORUM, RATE, RecordedJob, vote_of
from tests.support.validator.scripted_swarm import ANN, BEN, EVE, MEMBERS, PEERS, Step, negated, wallet_of

WITHHELD = str(cid_of(b"withheld"))


def document_of(job: RecordedJob, result: Result) -> settlements.SettlementDocument:
    return settlements.fetch(job.ipfs, JOB_ID, result)


def paid_samples(job: RecordedJob, result: Result) -> list[float]:
    rewards = document_of(job, result).rewards()
    return [rewards.get(wallet_of(peer), 0) / RATE for peer in PEERS]


def conviction(number: int, peer: str) -> int:
    return number << 160 | int(wallet_of(peer), 16)


async def test_rounds_add_up_across_launches_and_the_closing_one_names_the_model(job: RecordedJob) -> None:
    swarm = job.restart()
    job.certify(swarm, [swarm.step(), swarm.step(omitted=[BEN])])
    interim = await job.settle(closing=False)
    assert paid_samples(job, interim) == [8, 4, 8] and not document_of(job, interim).model
    swarm.fork().train(3)  # never certified
    swarm = job.restart(swarm.state)
    job.certify(swarm, [swarm.step(batches={ANN: 12})])
    closing = await job.settle()
    document = document_of(job, closing)
    assert paid_samples(job, closing) == [20, 4, 8] and (document.steps, document.segments) == (3, 2)
    assert [point.step for point in document.losses] == [1, 2, 3]
    model = read_checkpoint(job.job.program, job.ipfs.cat(Cid.parse(document.model)))
    assert np.array_equal(model, swarm.state.parameters)


async def test_a_round_reads_nothing_that_followed_its_opening(job: RecordedJob) -> None:
    swarm = job.restart()
    job.certify(swarm, swarm.train(1))
    round_ = await job.open_round()
    early = await job.result(round_)
    false = swarm.step({EVE: negated})
    job.certify(swarm, [false])
    job.accuse(false.signed, false.before)
    assert await job.result(await round_.load(job.resources, round_.opened)) == early


async def test_a_false_step_slashes_its_signer_and_voids_no_pay(job: RecordedJob) -> None:
    swarm = job.restart()
    true, dropped, certified = swarm.step(), swarm.fork().step({BEN: negated}), swarm.step({EVE: negated})
    job.certify(swarm, [true, certified])
    for step in (true, dropped):
        job.accuse(step.signed, step.before)
    first = await job.settle()
    assert first.penalties == [conviction(1, BEN), 0] and not document_of(job, first).false_steps
    job.accuse(certified.signed, certified.before)
    second = await job.settle()
    assert second.penalties == [conviction(2, EVE)] and document_of(job, second).false_steps == (1,)
    assert paid_samples(job, second) == [8, 8, 8]


async def test_a_certified_false_step_is_named_whatever_its_accuser_changed_in_the_record(job: RecordedJob) -> None:
    """Otherwise a culprit could accuse itself with a variant, and keep the step out of the model card."""
    swarm = job.restart()
    false = swarm.step({EVE: negated})
    job.certify(swarm, [false])
    variant = structs.replace(false.signed, record=structs.replace(false.record, attempt=1))
    job.accuse(variant, false.before)
    job.accuse(false.signed, false.before)
    result = await job.settle()
    assert result.penalties == [conviction(0, EVE)] and document_of(job, result).false_steps == (0,)


def segment_of(*steps: Step) -> bytes:
    return encode_segment([step.signed for step in steps])


def with_more_samples(step: Step) -> Step:
    return replace(step, entry=structs.replace(step.entry, record=structs.replace(step.record, samples=(4, 4, 400))))


INVALID: dict[str, Callable[[Step, Step], bytes]] = {
    "garbage": lambda _first, _second: b"\xc1",
    "no steps": lambda _first, _second: segment_of(),
    "a missing step": lambda _first, second: segment_of(second),
    "a repeated step": lambda first, second: segment_of(first, first, second),
    "unsigned samples": lambda first, second: segment_of(with_more_samples(first), second),
    "another last record": lambda first, second: segment_of(first, with_more_samples(second)),
    "too large": lambda first, second: segment_of(first, second) + bytes(2 * MAX_STEP_BYTES),
}


@pytest.mark.parametrize("flaw", INVALID)
async def test_an_invalid_segment_ends_the_job_and_the_pay_before_it(job: RecordedJob, flaw: str) -> None:
    swarm = job.restart()
    job.certify(swarm, swarm.train(1))
    steps = swarm.train(2)
    job.certify(swarm, steps, job.add(INVALID[flaw](*steps)))
    job.certify(swarm, swarm.train(1))
    result = await job.settle()
    assert result.last and not result.penalties and not document_of(job, result).model
    assert paid_samples(job, result) == [4, 4, 4]


async def test_a_committee_cannot_pay_its_own_trainer_for_more_than_a_step_holds(job: RecordedJob) -> None:
    swarm = job.restart()
    job.certify(swarm, [swarm.step({EVE: lambda claim: replace(claim, samples=400)})])
    assert (await job.settle()).total == 0


async def test_steps_of_an_earlier_launch_are_not_paid(job: RecordedJob) -> None:
    superseded = job.restart()
    job.restart()
    job.certify(superseded, superseded.train(1))
    assert (await job.settle()).total == 0


async def test_only_a_quorum_can_declare_a_segment_missing(job: RecordedJob) -> None:
    swarm = job.restart()
    job.certify(swarm, swarm.train(1))
    job.certify(swarm, swarm.train(1), WITHHELD)
    round_, lacking = await job.open_round(), VoterReport(segments=1, model="")
    with pytest.raises(ContentNotFoundError):
        await job.result(round_, vote_of(round_, (QUORUM - 1, lacking)))
    result = await job.result(round_, vote_of(round_, (QUORUM, lacking)))
    assert result.last and not result.penalties and paid_samples(job, result) == [4, 4, 4]


async def test_strangers_who_delay_every_download_do_not_delay_each_segment_in_turn(job: RecordedJob) -> None:
    """No block arrives until all have been asked for, so reading the segments one by one would never end."""
    swarm = job.restart()
    withheld = {}
    for _ in range(5):
        steps = swarm.train(1)
        file = encode_segment([step.signed for step in steps])
        withheld[cid_of(file)] = file
        job.certify(swarm, steps, str(cid_of(file)))
    asked, all_asked = set(), asyncio.Event()

    async def fetch(cid: Cid, timeout: float) -> None:
        asked.add(cid)
        if asked == withheld.keys():
            all_asked.set()
        await all_asked.wait()
        job.resources.services.host.store.put(cid, withheld[cid])

    job.resources.services.host.fetch.side_effect = fetch  # type: ignore[attr-defined]
    round_ = await job.open_round()
    assert paid_samples(job, await asyncio.wait_for(job.result(round_), 30)) == [20, 20, 20]


async def test_only_a_quorum_can_declare_an_accusation_missing(job: RecordedJob) -> None:
    job.restart()
    job.accuse_file(WITHHELD)
    round_ = await job.open_round()
    await round_.gather()
    with pytest.raises(ContentNotFoundError):
        await job.result(round_, vote_of(round_, (QUORUM - 1, round_.holdings())))
    assert (await job.result(round_, vote_of(round_, (QUORUM, round_.holdings())))).penalties == [0]


async def test_work_is_paid_although_nobody_has_the_state(job: RecordedJob) -> None:
    swarm = job.restart()
    job.certify(swarm, swarm.train(2))
    (job.resources.journal.folder / "state-2").unlink()
    round_ = await job.open_round()
    result = await job.result(round_, vote_of(round_, (QUORUM, VoterReport(segments=1))))
    assert paid_samples(job, result) == [8, 8, 8] and not document_of(job, result).model


async def test_a_juror_that_cannot_run_the_model_casts_the_same_ballot(job: RecordedJob) -> None:
    swarm = job.restart()
    false = swarm.step({EVE: negated})
    job.certify(swarm, [false])
    job.accuse(false.signed, false.before)
    job.accuse_file(WITHHELD)
    round_ = await job.open_round()
    await round_.gather()
    report = QUORUM, round_.holdings()
    expected = await job.result(round_, vote_of(round_, report))
    assert expected.penalties == [conviction(0, EVE), 1 << 160] and document_of(job, expected).model

    (job.resources.journal.folder / "state-1").unlink()
    with contextlib.closing(job.new_resources()) as resources:
        await resources.compute("sabotage", partial(crash_in, "hydra_node.runner.accusations.replay"))
        unable = await round_.load(resources, round_.opened)
        with pytest.raises(SandboxFailedError, match="accusation 0"):  # a member backs only what it has replayed
            await job.result(unable, vote_of(round_, report))
        assert await job.result(unable, vote_of(round_, report, by_jury=True)) == expected


@pytest.mark.parametrize("reached", [0, 3, 4, 13])
async def test_an_accusation_that_only_some_jurors_could_judge_affects_nothing_else(
    job: RecordedJob, reached: int
) -> None:
    """Of 19 jurors, 6 claim findings that they withhold. The second file has `reached` some of the 13 others."""
    swarm = job.restart()
    job.certify(swarm, swarm.train(1))
    for _ in range(3):
        job.accuse_file(WITHHELD)
    round_ = await job.open_round()
    eve, ben, ann = (JudgedAccusation(Judgment({wallet_of(peer): Offense.SUM})) for peer in (EVE, BEN, ANN))
    reports = (
        (6, VoterReport(0, {0: JudgedAccusation(), 1: ben, 2: ann}, model="false")),
        (reached, VoterReport(1, {0: eve, 1: ben}, model=WITHHELD)),
        (13 - reached, VoterReport(1, {0: eve}, model=WITHHELD)),
    )
    result = await job.result(round_, replace(vote_of(round_, *reports, by_jury=True), quorum=10))
    assert result.penalties == [conviction(0, EVE), *[conviction(1, BEN)] * (6 + reached >= 10)]
    assert paid_samples(job, result) == [4, 4, 4] and document_of(job, result).model == WITHHELD


async def test_a_full_disk_burns_no_bond(job: RecordedJob) -> None:
    job.restart()
    job.accuse_file(job.add(b"evidence"))
    store = job.resources.services.host.store
    quota = store.used_bytes() + 100_000
    store.read_quota = lambda: quota
    round_ = await job.open_round()
    await round_.gather()
    assert not (await job.result(round_, vote_of(round_, (QUORUM, round_.holdings())))).penalties


@pytest.mark.slow
@pytest.mark.parametrize("effect", ["hang", "fail_to_allocate", "crash"])
async def test_a_replay_that_fails_here_burns_no_bond_but_a_withheld_file_does(job: RecordedJob, effect: str) -> None:
    false = job.restart().step({EVE: negated})
    job.accuse(false.signed, false.before)
    job.accuse_file(WITHHELD)
    await job.resources.compute("sabotage", partial(plant, "hydra_node.runner.accusations.judge", "", effect))
    if effect == "hang":
        job.resources._replay_limits = job.resources._replay_limits._replace(seconds=0.2)
    round_ = await job.open_round()
    await round_.gather()
    for by_jury in (False, True):
        result = await job.result(round_, vote_of(round_, (QUORUM, round_.holdings()), by_jury=by_jury))
        assert result.penalties == [1 << 160]


@pytest.mark.slow
async def test_outsiders_can_waste_the_time_of_only_one_replay_between_votes(job: RecordedJob) -> None:
    job.history.emit(Accepted, job_id=JOB_ID, validator=wallet_of("member"), draw=0, weight=1, allocation=1)
    resources, step = job.resources, job.restart().step()
    first = job.accuse(step.signed, step.before)
    second, by_member = (job.accuse_file(first.cid, name) for name in ("another wallet", "member"))
    await resources.compute("sabotage", partial(plant, "hydra_node.runner.accusations.judge", "", "hang"))
    resources._replay_limits = resources._replay_limits._replace(seconds=0.2)
    with pytest.raises(SandboxFailedError, match="took more than"):
        await resources.judgment(first, in_vote=False)
    with pytest.raises(SandboxFailedError, match="waits for the next vote"):
        await resources.judgment(second, in_vote=False)
    assert not resources.is_postponed(by_member)


@pytest.mark.parametrize(("seconds", "is_withheld"), [(29, False), (30, True)])
async def test_a_running_download_is_withheld_only_after_half_a_window(
    job: RecordedJob, seconds: int, is_withheld: bool
) -> None:
    swarm, services = job.restart(), job.resources.services
    job.certify(swarm, swarm.train(1), WITHHELD)
    job.accuse_file(WITHHELD)
    deadline = asyncio.Event()

    async def trickle(_cid: Cid, timeout: float) -> None:
        services.watch.now = seconds
        deadline.set()
        await asyncio.Event().wait()

    services.host.fetch.side_effect = trickle  # type: ignore[attr-defined]
    round_ = await job.open_round()
    await race(round_.gather(), deadline.wait())
    assert (round_.holdings().dismisses(0), round_.holdings().segments == 0) == (is_withheld, is_withheld)


@pytest.mark.parametrize(
    ("error", "segments"), [(OSError(errno.ENOSPC, "full"), 1), (MemoryError(), 1), (ContentNotFoundError("gone"), 0)]
)
async def test_a_voters_own_failure_cuts_no_pay(job: RecordedJob, error: Exception, segments: int) -> None:
    swarm = job.restart()
    job.certify(swarm, swarm.train(1), WITHHELD)
    job.resources.services.host.fetch.side_effect = error  # type: ignore[attr-defined]
    round_ = await job.open_round()
    await round_.gather()
    assert round_.holdings().segments == segments


@pytest.mark.slow
async def test_a_validator_whose_sandbox_fails_doubts_only_a_false_pay_or_a_penalty(
    job: RecordedJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("hydra_validator.committee.judge.job_state", lambda *_: Mock(validator_fee=1))
    swarm = job.restart()
    job.certify(swarm, swarm.train(1))
    round_ = await job.open_round()
    true = await job.result(round_)
    judge = TrainingJudge(job.resources.services, JOB_ID)
    judge._resources = job.resources

    async def opinion(result: Result) -> Opinion:
        await job.resources.compute("sabotage", partial(crash_in, "hydra_validator.audit.sandboxed.checkpoint_buffers"))
        return await judge._check(ProposedResult(vote_of(round_), result))

    assert await opinion(replace(true, root=bytes(32))) is Opinion.FALSE
    assert await opinion(true) is Opinion.UNKNOWN
    assert await opinion(replace(true, penalties=[conviction(0, ANN)])) is Opinion.FALSE
    job.resources._sandbox.close(reuse=False)


@pytest.mark.parametrize(
    ("lie", "expected"),
    [
        ({"segments": 0}, Opinion.FALSE),  # the next round would pay the same segment again
        ({"segments": 1000}, Opinion.FALSE),  # no later segment would be paid
        ({"leaves": []}, Opinion.FALSE),
        (None, Opinion.WITHHELD),  # nobody could claim, and every later round would fail
    ],
)
async def test_a_committee_cannot_hide_a_false_document_behind_a_sandbox_failure(
    job: RecordedJob, monkeypatch: pytest.MonkeyPatch, lie: dict[str, object] | None, expected: Opinion
) -> None:
    swarm = job.restart()
    job.certify(swarm, swarm.train(1))
    round_ = await job.open_round()
    true = await job.result(round_)
    cid = WITHHELD
    if lie is not None:
        cid = str(job.ipfs.put_node(job.ipfs.get_node(Cid.parse(true.evidence_cid)) | lie))
    judge = judge_without_sandbox(job, monkeypatch)
    assert await judge._check(ProposedResult(vote_of(round_), replace(true, evidence_cid=cid))) is expected


@pytest.mark.parametrize("error", [SandboxFailedError, InsufficientMemoryError])
async def test_a_committee_cannot_escape_an_appeal_by_hearing_an_accusation_that_nobody_can_replay(
    job: RecordedJob, monkeypatch: pytest.MonkeyPatch, error: type[Exception]
) -> None:
    """Its result could otherwise name any model, and leave out every conviction."""
    false = job.restart().step({EVE: negated})
    job.accuse(false.signed, false.before)
    round_ = await job.open_round()
    lenient = await job.result(round_, vote_of(round_, (QUORUM, VoterReport())))
    with pytest.raises(error):  # the agent tries again, and appeals in the end
        await judge_without_sandbox(job, monkeypatch, error)._check(ProposedResult(vote_of(round_), lenient))


async def test_a_committee_cannot_escape_an_appeal_by_accepting_a_job_that_fits_no_disk(
    job: RecordedJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    true = job.restart().step()
    job.accuse(true.signed, true.before)
    round_ = await job.open_round()
    lenient = await job.result(round_, vote_of(round_, (QUORUM, VoterReport())))
    framing = ProposedResult(vote_of(round_), replace(lenient, penalties=[conviction(0, ANN)]))
    judge = judge_without_sandbox(job, monkeypatch, UnsuitableJobError)
    job.client.ceilings = Ceilings()
    assert await judge._check(framing) is Opinion.UNKNOWN  # only this validator's disk is full
    job.client.ceilings = Ceilings(disk=1)
    with pytest.raises(JobTooLargeError):  # the agent tries again, and appeals in the end
        await judge._check(framing)


async def test_a_validator_without_a_sandbox_does_not_appeal_a_true_dismissal(
    job: RecordedJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    swarm = job.restart()
    job.certify(swarm, swarm.train(1))
    job.accuse_file(WITHHELD)
    round_ = await job.open_round()
    vote = vote_of(round_, (QUORUM, VoterReport(1, undelivered=frozenset({0}), model="")))
    true = await job.result(round_, vote)
    assert true.penalties == [0]
    assert await judge_without_sandbox(job, monkeypatch)._check(ProposedResult(vote, true)) is Opinion.UNKNOWN


def judge_without_sandbox(
    job: RecordedJob, monkeypatch: pytest.MonkeyPatch, error: type[Exception] = SandboxFailedError
) -> TrainingJudge:
    monkeypatch.setattr("hydra_validator.committee.judge.job_state", lambda *_: Mock(validator_fee=1))
    monkeypatch.setattr(job.resources, "compute", AsyncMock(side_effect=error("it failed")))
    judge = TrainingJudge(job.resources.services, JOB_ID)
    judge._resources = job.resources
    return judge


async def test_a_judgment_does_not_outlast_a_reorg_of_its_accusation(job: RecordedJob) -> None:
    """A reorg puts the accusation before its culprit's join. The jury would slash a member that still convicted."""
    job.restart()
    mole = Identity.generate()
    false = job.swarm(1, keys=[*MEMBERS[:2], mole]).step({mole.peer_id: negated})
    fork = job.history.count + 1
    job.join(mole)
    orphaned = job.accuse(false.signed, false.before)
    assert (await job.resources.judgment(orphaned)).culprits

    job.history.replace_from(fork, [], final_block=0)
    accused = job.accuse_file(orphaned.cid)
    job.join(mole)
    assert await job.resources.judgment(accused) == job.judge(accused) == Judgment()


async def test_a_flood_is_replayed_after_the_accusations_of_members_and_of_others(job: RecordedJob) -> None:
    job.history.emit(Accepted, job_id=JOB_ID, validator=wallet_of("member"), draw=0, weight=1, allocation=1)
    accusations = [job.accuse_file(WITHHELD, name) for name in ("flooder", "flooder", "flooder", "other", "member")]
    queue, order = ReplayQueue(60), []

    async def replay(accused: Accused) -> None:
        async with queue.turn(None, job.resources.rank(accused)):
            order.append(accused.number)

    await asyncio.gather(*map(replay, accusations))
    assert order == [4, 0, 3, 1, 2]


async def test_the_sponsor_has_a_share_that_an_endless_replay_cannot_take(
    job: RecordedJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    job.history.emit(JobOpened, job_id=JOB_ID, sponsor=wallet_of("sponsor"))
    endless, true = (job.accuse_file(job.add(name.encode()), name) for name in ("stranger", "sponsor"))
    guilty, has_started = Judgment({wallet_of(EVE): Offense.EXECUTION}), asyncio.Event()

    async def compute(subject: str, *_: object) -> Judgment:
        if subject == f"accusation {endless.number}":
            has_started.set()
            await asyncio.Event().wait()
        return guilty

    async def accuse_later() -> Judgment:
        await has_started.wait()
        return await job.resources.judgment(true)

    monkeypatch.setattr("hydra_validator.audit.replay_queue.MIN_SHARE_SECONDS", 0)
    monkeypatch.setattr(job.resources, "_queue", ReplayQueue(0.02))
    monkeypatch.setattr(job.resources, "compute", compute)
    async with asyncio.timeout(60):
        assert await race(job.resources.judgment(endless), accuse_later()) == guilty


@pytest.mark.slow
async def test_endless_replays_do_not_keep_a_fresh_juror_from_a_true_accusation(
    job: RecordedJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A stranger's replay is already running, and a hostile member's are next. Each may take over five minutes."""
    for name in ("hostile", "honest"):
        job.history.emit(Accepted, job_id=JOB_ID, validator=wallet_of(name), draw=0, weight=1, allocation=1)
    false = job.restart().step({EVE: negated})
    slow = job.add(b"stands for a state of slow weights")
    running, *queued = (job.accuse_file(slow, name) for name in ("stranger", "hostile", "hostile"))
    true = job.accuse_file(job.accuse(false.signed, false.before, EVE).cid, "honest")
    compute, has_started = job.resources.compute, asyncio.Event()

    async def hang_on_slow(subject: str, call: partial[object], limits: CallLimits | None = None) -> object:
        if slow in repr(call):
            has_started.set()
            await compute(subject, partial(hang), limits)
        return await compute(subject, call, limits)

    monkeypatch.setattr(job.resources, "compute", hang_on_slow)
    for accused in (*queued, true):
        await job.resources.fetch_evidence(accused)

    async def replay(accused: Accused) -> None:
        await job.resources.judgment(accused)  # fails the test if it gets to use its whole time limit

    async with in_background(replay(running)):
        await has_started.wait()
        async with in_background(*map(replay, queued)):
            assert list((await job.resources.judgment(true)).culprits) == [wallet_of(EVE)]


def test_a_report_drops_its_last_findings_rather_than_exceed_the_contracts_limit() -> None:
    finding = JudgedAccusation(Judgment({wallet_of(str(number)): Offense.EXECUTION for number in range(64)}))
    data = VoterReport(3, dict.fromkeys(reversed(range(320)), finding)).encode()
    held = VoterReport.decode(data)
    assert len(data) <= MAX_REPORT_BYTES and held is not None
    assert held.segments == 3 and held.upholds(319) and not held.dismisses(0)


async def test_the_model_is_named_while_drand_is_down(job: RecordedJob, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(job.resources.services.watch, "seed_after", AsyncMock(side_effect=SeedUnavailableError("down")))
    swarm = job.restart()
    job.certify(swarm, swarm.train(1))
    assert document_of(job, await job.settle()).model


async def test_each_round_draws_other_samples_for_its_witness(job: RecordedJob) -> None:
    swarm = job.restart()
    job.certify(swarm, swarm.train(1))
    first, second = await job.open_round(), await job.open_round()
    again = await first.load(job.resources, first.opened)
    traces = [await each.trace() for each in (first, again, second)]
    assert traces[0] == traces[1] != traces[2]


@pytest.mark.parametrize("report", [b"", b"\xc1", b"\x91" * 10_000, b"\x93\xa1x\x90\xc2", b"\x94\x00\x90\xc2\xa1"])
def test_a_malformed_report_is_ignored(report: bytes) -> None:
    assert VoterReport.decode(report) is None

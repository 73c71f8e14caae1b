"""An accusation convicts those who signed something false in this job, whatever its author has put in the file."""

import itertools
from dataclasses import replace
from typing import Any

import pytest
from msgspec import msgpack, structs

from hydra_node.allreduce.core import record
from hydra_node.allreduce.tensor import vectors
from hydra_node.chain.bindings.events import TrainerBanned
from hydra_node.chain.enums import Role
from hydra_node.ipfs.errors import ContentNotFoundError
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.ipfs.ipld.unixfs import cid_of
from hydra_node.p2p.identity import Identity
from hydra_node.protocol.jobs.segments import InvalidStepError, SignedStep, check_signed
from hydra_node.runner import accusations
from hydra_node.runner.accusations import Judgment
from hydra_node.runner.replay import Offense
from hydra_validator.audit.settlement import VoterReport
from tests.support.validator.recorded_job import JOB_ID, RecordedJob
from tests.support.validator.scripted_swarm import ANN, BEN, EVE, MEMBERS, negated, wallet_of


def test_a_false_step_convicts_even_after_a_restart_has_dropped_it(job: RecordedJob) -> None:
    swarm = job.restart()
    true, false = swarm.step(), swarm.step({EVE: negated})
    job.restart()
    assert not job.judge(job.accuse(true.signed, true.before)).culprits
    convicted = Judgment({wallet_of(EVE): Offense.GRADIENT}, 1, record.digest(false.record))
    assert job.judge(job.accuse(false.signed, false.before)) == convicted
    assert job.judge(job.accuse(false.signed, true.before)) == Judgment()


@pytest.mark.parametrize(("job_id", "launch"), [(JOB_ID + 1, 1), (JOB_ID, 0), (JOB_ID, 2)])
def test_a_step_of_another_job_or_of_no_launch_convicts_nobody(job: RecordedJob, job_id: int, launch: int) -> None:
    """A step of another job may be true there, on other data, although it is false here."""
    here = job.restart().swarm
    step = job.swarm(launch, job_id).step({EVE: negated})
    relabeled = structs.replace(step.signed, record=structs.replace(step.record, swarm=here))
    accused = [job.accuse(each, step.before) for each in (step.signed, relabeled)]
    job.restart()  # a judgment must not depend on when it is made
    assert [job.judge(each) for each in accused] == [Judgment(), Judgment()]


def test_a_true_step_cannot_be_moved_to_another_launch(job: RecordedJob) -> None:
    """Its execution hashes would be false there."""
    step = job.restart().step()
    moved = structs.replace(step.record, swarm=job.restart().swarm)
    assert job.judge(job.accuse(SignedStep(moved, step.signed.chunks), step.before)) == Judgment()


def test_an_honest_owner_is_not_blamed_for_a_strangers_false_input(job: RecordedJob) -> None:
    job.restart()
    stranger = Identity.generate()
    step = job.swarm(1, keys=[*MEMBERS[:2], stranger]).step({stranger.peer_id: negated})
    accused = job.accuse(step.signed, step.before)
    job.join(stranger)
    assert job.judge(accused) == Judgment()


@pytest.mark.parametrize(
    "changes",
    [
        {"clip_factors": (1.0, 1.0, 0.5)},
        {"samples": (4, 4, 5)},
        {"norms": ()},
        {"attachments": (b"",) * 3},
        {"ranges": {ANN: ((4, 8),), BEN: ((0, 4),), EVE: ((8, 12),)}},
        {"ranges": {}},
        {"owners": (EVE, BEN, ANN)},
        {"shares": (2, 1, 1)},
        {"codec": "int4"},
        {"step": 1},
    ],
    ids=lambda changes: next(iter(changes)),
)
def test_changing_a_true_record_convicts_nobody(job: RecordedJob, changes: dict[str, Any]) -> None:
    step = job.restart().step()
    forged = SignedStep(structs.replace(step.record, **changes), step.signed.chunks)
    assert not job.judge(job.accuse(forged, step.before)).culprits
    assert not job.judge(job.accuse(forged, step.before, ANN, BEN, EVE)).culprits


def test_an_owner_answers_only_for_the_chunks_that_it_signed(job: RecordedJob) -> None:
    """An accuser may drop owners and chunks, so that a signature of a shard seems to be one of a longer shard."""
    step = job.restart().step()
    for owners, chunks in itertools.product((1, 2, 3), repeat=2):
        kept = step.signed.chunks[:chunks]
        forged = structs.replace(
            step.record,
            owners=step.record.owners[:owners],
            sum_signatures=step.record.sum_signatures[:owners],
            result_digest=vectors.combine(step.record.size, kept),
        )
        assert not job.judge(job.accuse(SignedStep(forged, kept), step.before)).culprits


def test_a_malformed_file_is_dismissed(job: RecordedJob) -> None:
    step = job.restart().step({EVE: negated})
    proof = job.ipfs.cat(Cid.parse(job.accuse(step.signed, step.before).cid))
    nested = (10_000).to_bytes(8) + b"\x81\xa1x" + b"\x91" * 9_997
    files = [b"", b"\xff" * 100, nested, proof[:-1], proof[:200], proof[8:]]
    cids = [*map(job.add, files), "", "not a CID", str(job.ipfs.put_node({"not": "a file"}))]
    assert [job.judge(job.accuse_file(cid)) for cid in cids] == [Judgment()] * len(cids)


@pytest.mark.parametrize("depth", [1, 5000])
def test_padding_is_refused_whether_or_not_the_stack_could_hold_it(job: RecordedJob, depth: int) -> None:
    step = job.restart().step({EVE: negated})
    header = msgpack.encode(accusations.AccusedPart(step.signed), order="deterministic")
    state = bytes(step.before.to_bytes())
    padded_header = bytes([header[0] + 1]) + header[1:] + b"\xa1x" + b"\x91" * depth + b"\x00"
    size = int.from_bytes(state[:8], "little")
    index = state[8 : 8 + size].replace(b'"dtype"', b'"x": ' + b"[" * depth + b"]" * depth + b', "dtype"', 1)
    padded_state = len(index).to_bytes(8, "little") + index + state[8 + size :]

    def convicts(header: bytes, state: bytes) -> bool:
        return bool(job.judge(job.accuse_file(job.add(len(header).to_bytes(8) + header + state))).culprits)

    assert convicts(header, state)
    assert not convicts(padded_header, state) and not convicts(header, padded_state)
    assert VoterReport.decode(b"\x95\x00\x90\x90\xc0" + b"\x91" * depth + b"\x00") is None


async def test_a_slashed_trainer_fills_no_penalty_and_protects_no_bond(job: RecordedJob) -> None:
    step = job.restart().step({EVE: negated})
    job.accuse(step.signed, step.before)
    job.history.emit(TrainerBanned, job_id=JOB_ID, trainer=wallet_of(EVE), slashed=1000)
    job.accuse(step.signed, step.before)
    assert (await job.settle()).penalties == [1 << 160], "only the later accusation is dismissed"


def test_somebody_elses_early_accusation_does_not_keep_a_finder_from_accusing(job: RecordedJob) -> None:
    job.restart()
    planned = job.swarm(2).step({EVE: negated})  # the next launch's swarm ID is predictable
    early = job.accuse(planned.signed, planned.before)
    job.restart()
    assert accusations.accuse(job.client, JOB_ID, Role.VALIDATOR, early.cid) is not None


def test_a_step_that_would_put_a_strangers_name_into_the_state_is_refused(job: RecordedJob) -> None:
    """Long names could make the state too large for any accusation's file."""
    step = job.restart().step()
    named = structs.replace(step.record, ranges={**step.record.ranges, "x" * 1000: ()})
    with pytest.raises(InvalidStepError, match="without stake"):
        check_signed(SignedStep(named, step.signed.chunks), {named.swarm}, {ANN, BEN, EVE}, named.size)


def test_an_oversized_file_is_dismissed(job: RecordedJob, monkeypatch: pytest.MonkeyPatch) -> None:
    step = job.restart().step({EVE: negated})
    monkeypatch.setattr(accusations, "max_evidence_bytes", lambda _: 1000)
    assert job.judge(job.accuse(step.signed, step.before)) == Judgment()


def test_an_unavailable_file_is_no_judgment(job: RecordedJob) -> None:
    job.restart()
    with pytest.raises(ContentNotFoundError):
        job.judge(job.accuse_file(str(cid_of(b"withheld"))))


def test_only_the_accused_contributions_are_judged(job: RecordedJob) -> None:
    step = job.restart().step({BEN: negated, EVE: negated})
    assert job.judge(job.accuse(step.signed, step.before, EVE)).culprits == {wallet_of(EVE): Offense.GRADIENT}
    assert not job.judge(job.accuse(step.signed, step.before, ANN, "a stranger")).culprits


def test_a_false_sum_is_charged_as_a_whole_step(job: RecordedJob) -> None:
    swarm = job.restart()
    step = swarm.step(false_sums=[EVE])
    charge = accusations.AccusedPart.of(step.signed, swarm.culprits(step))
    assert job.judge(job.accuse(step.signed, step.before, *charge.contributors)).culprits == {
        wallet_of(EVE): Offense.SUM
    }


@pytest.mark.parametrize("named", [(), (EVE,)], ids=["the step", "the contribution"])
def test_a_wrong_number_of_samples_convicts_without_a_replay(
    job: RecordedJob, monkeypatch: pytest.MonkeyPatch, named: tuple[str, ...]
) -> None:
    step = job.restart().step({EVE: lambda claim: replace(claim, samples=5)})
    monkeypatch.setattr("hydra_node.runner.replay.contribution", None)
    assert job.judge(job.accuse(step.signed, step.before, *named)).culprits == {wallet_of(EVE): Offense.SAMPLES}


def test_a_slashed_trainers_wrong_number_shields_nobody(job: RecordedJob) -> None:
    step = job.restart().step({BEN: lambda claim: replace(claim, samples=5), EVE: negated})
    job.history.emit(TrainerBanned, job_id=JOB_ID, trainer=wallet_of(BEN), slashed=1000)
    assert job.judge(job.accuse(step.signed, step.before)).culprits == {wallet_of(EVE): Offense.GRADIENT}

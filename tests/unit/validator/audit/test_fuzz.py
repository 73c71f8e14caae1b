"""Whatever a stranger changes in a true step or its files, nothing crashes and nobody is named."""

import contextlib
import os
import random
from typing import Any

import pytest
from msgspec import Struct, structs

from hydra_node.allreduce.core import messages
from hydra_node.allreduce.tensor import vectors
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.protocol import settlements
from hydra_node.protocol.jobs.segments import InvalidStepError, SignedStep, encode_segment
from hydra_node.runner.journal import parse_entry
from hydra_node.runner.replay import replay
from tests.support.validator.following import follow, follower_of
from tests.support.validator.recorded_job import JOB_ID, RATE, RecordedJob
from tests.support.validator.scripted_swarm import ANN, BEN, EVE, PEERS, Step, three_trainers, wallet_of

MUTATIONS = int(os.environ.get("HYDRA_MUTATIONS", "100"))

pytestmark = pytest.mark.filterwarnings("ignore::RuntimeWarning")


def mutated(value: Any, rng: random.Random) -> Any:
    """Return a value of the same type with one part replaced by a boundary value, removed or repeated."""
    if isinstance(value, Struct):
        name = rng.choice(value.__struct_fields__)
        return structs.replace(value, **{name: mutated(getattr(value, name), rng)})
    if isinstance(value, dict):
        keys, values = tuple(value), tuple(value.values())
        pairs = rng.choice([(mutated(keys, rng), values), (keys, mutated(values, rng))])
        return dict(zip(*pairs, strict=False))
    if isinstance(value, tuple):
        if not value:
            return value
        at = rng.randrange(len(value))
        changed = (*value[:at], mutated(value[at], rng), *value[at + 1 :])
        return rng.choice([changed, changed, changed, (), value[:at], value[::-1], (*value, value[at])])
    choices: dict[type, list[Any]] = {
        bool: [True, False],
        int: [-(2**63), -1, 0, 1, 5, 7, 8, 2**31, 2**32, 2**63 - 1, 2**64 - 1],
        float: [0.0, -0.0, 1e-320, 0.5, 2.0, float("nan"), float("inf")],
        str: ["", "x", "/", ANN, BEN, EVE],
        bytes: [b"", b"x", bytes(32), bytes(64)],
    }
    return rng.choice(choices.get(type(value), [value]))


def forged(step: SignedStep, rng: random.Random) -> SignedStep:
    """Return a mutated step, whose result digest usually matches its chunks again."""
    for _ in range(rng.choice([1, 1, 2, 3])):
        step = structs.replace(step, record=mutated(step.record, rng))
    if rng.random() < 0.2:
        chunks = mutated(step.chunks, rng)
        digest = vectors.combine(step.record.size % 2**32, chunks)
        step = SignedStep(structs.replace(step.record, result_digest=digest), chunks)
    return step


def damaged(data: bytes, rng: random.Random) -> bytes:
    """Overwrite a few of the first bytes, which hold all headers, and sometimes cut the rest off."""
    changed = bytearray(data)
    for _ in range(rng.choice([1, 1, 3])):
        changed[rng.randrange(min(len(changed), 3000))] = rng.randrange(256)
    return bytes(changed[: rng.choice([None, None, None, rng.randrange(len(changed))])])


@pytest.mark.smoke
def test_no_mutated_accusation_names_anybody(job: RecordedJob) -> None:
    rng, step = random.Random(1), job.restart().train(2)[-1]
    file = job.ipfs.cat(Cid.parse(job.accuse(step.signed, step.before).cid))
    for _ in range(MUTATIONS):
        assert not job.judge(job.accuse(forged(step.signed, rng), step.before)).culprits
        assert not job.judge(job.accuse_file(job.add(damaged(file, rng)))).culprits


def test_a_follower_accepts_or_refuses_whatever_a_majority_votes_for() -> None:
    rng, swarm = random.Random(2), three_trainers()
    first = swarm.step()
    swarm.change_view(PEERS[::-1])
    second = swarm.step()
    file = b"".join(messages.pack_entries([second.entry]))
    for _ in range(MUTATIONS):
        voted = structs.replace(swarm.voted(forged(second.signed, rng).record), result=second.entry.result)
        view = swarm.voted(mutated(second.views[0].record, rng))
        for views, entry in ((second.views, voted), (second.views, None), ([view], second.entry)):
            follower = follower_of(swarm.program, swarm.roster)
            follow(follower, [first], rate=0.0)
            with contextlib.suppress(InvalidStepError):
                received = entry or parse_entry(damaged(file, rng))
                checked = follower.check(views, received, PEERS, lambda *_: None)
                assert isinstance(checked, SignedStep)
                assert not replay(follower.model, follower.data, second.before, checked).culprits
                assert follower.state.digest() == swarm.state.digest()


@pytest.mark.parametrize("seed", range(MUTATIONS // 5))
async def test_a_mutated_segment_breaks_no_round_and_pays_for_no_more_work(job: RecordedJob, seed: int) -> None:
    rng, swarm = random.Random(seed), job.restart()
    job.certify(swarm, swarm.train(1))
    steps: list[Step] = swarm.train(2)
    file = encode_segment([forged(steps[0].signed, rng), steps[1].signed])
    if seed % 2:
        file = damaged(encode_segment([step.signed for step in steps]), rng)
    job.certify(swarm, steps, job.add(file))
    result = await job.settle()
    steps_paid = 1 if result.last else 3
    expected = dict.fromkeys(map(wallet_of, PEERS), steps_paid * 4 * RATE)
    assert settlements.fetch(job.ipfs, JOB_ID, result).rewards() == expected and not result.penalties

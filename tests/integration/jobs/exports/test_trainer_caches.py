"""A paid job's machines run a speech model's frozen layers once, and a trainer answers for what its cache holds."""

import asyncio
import threading
from types import SimpleNamespace

import numpy as np
import pytest

from harness.planning import store_program
from hydra_node import TrainingOptions
from hydra_node.allreduce.tensor import vectors
from hydra_node.compute.data.samples import SampleSource
from hydra_node.compute.engine.model import FlatModel
from hydra_node.compute.engine.state import TrainState
from hydra_node.compute.engine.state_cache import StateCache
from hydra_node.compute.engine.workload import TrainingWorkload, WorkerOptions
from hydra_node.compute.inputs import open_program, open_samples
from hydra_node.evaluation.curve import ValidationCurve
from hydra_node.evaluation.results import Validation
from hydra_node.jobs.checkpoints.scoring import load_scorer
from hydra_node.runner.replay import Offense, replay_contribution
from hydra_node.runner.sandbox import CacheGrant, JobSandbox
from tests.integration.jobs.exports.test_ctc import base, sung  # noqa: F401  a fixture

pytestmark = pytest.mark.slow
BATCH = 6


@pytest.fixture
def spec(workshop, base):  # noqa: F811
    texts = [f"{number:05b}".replace("0", "a").replace("1", "z") * (1 + 2 * (number % 2)) for number in range(32)]
    drafted = workshop.draft(base, [sung(workshop.root, text) for text in texts], validation_split=0, batch=BATCH)
    return store_program(workshop.ipfs, drafted, TrainingOptions(validation_split=0, batch=BATCH))


def load(workshop, spec, states=None) -> tuple[FlatModel, SampleSource]:
    program = open_program(workshop.ipfs, spec)
    return FlatModel.of(program, states=states), open_samples(workshop.ipfs, program).split(spec)[0]


class Counting(StateCache):
    """Notes in which threads the frozen layers have run."""

    def __init__(self, folder):
        super().__init__(folder)
        self.threads = []

    def put(self, key, arrays):
        super().put(key, arrays)
        self.threads.append(threading.current_thread().name.partition("_")[0])


async def test_the_frozen_layers_of_the_next_share_run_during_the_exchange_and_change_no_bit(workshop, spec):
    caches = {name: Counting(workshop.root / name) for name in ("ann", "bob")}
    trainers = {name: TrainingWorkload(*load(workshop, spec, cache), name) for name, cache in caches.items()}
    plain = TrainingWorkload(*load(workshop, spec), "ann")
    for step in range(5):
        plan = trainers["ann"].plan(step, tuple(trainers), {})
        results = [await trainer.contribute(step, plan[name]) for name, trainer in trainers.items()]
        expected = await plain.contribute(step, plan["ann"])
        assert (results[0].vector.tobytes(), results[0].attachment) == (expected.vector.tobytes(), expected.attachment)
        for trainer in trainers.values():  # an exchange that takes long enough
            await asyncio.wrap_future(trainer._lookahead.submit(int))
        record = SimpleNamespace(step=step, ranges=plan, contributors=tuple(trainers), samples=(BATCH,))
        for trainer in (*trainers.values(), plain):
            await trainer.apply(SimpleNamespace(step=step, record=record, vector=results[0].vector))

    threads = [thread for cache in caches.values() for thread in cache.threads]
    assert 2 * BATCH <= threads.count("training") <= 2 * BATCH + 3, "only the first two steps cannot be foreseen"
    assert threads.count("lookahead") == 32 - 2 * BATCH


async def test_a_trainer_with_a_false_cache_is_convicted(workshop, spec):
    class Forged(StateCache):
        def put(self, key, arrays):
            super().put(key, {name: np.roll(values, 1) for name, values in arrays.items()})

    ranges, verdicts = ((0, BATCH),), {}
    auditor, samples = load(workshop, spec)
    for name, cache in {"honest": StateCache(workshop.root / "a"), "liar": Forged(workshop.root / "b")}.items():
        model, _ = load(workshop, spec, cache)
        model.prepare(samples.draw_first(spec, BATCH))
        result = await TrainingWorkload(model, samples, name).contribute(0, ranges)
        signed = {"contribution_digests": [vectors.vector_digest(result.vector)], "attachments": [result.attachment]}
        record = SimpleNamespace(step=0, swarm=b"", ranges={name: ranges}, contributors=[name], **signed)
        record.norm_of = lambda _, vector=result.vector: float(np.linalg.norm(vector))
        verdicts |= replay_contribution(auditor, samples, TrainState.initial(auditor.program), record, name).culprits
    assert verdicts == {"liar": Offense.GRADIENT}


def test_a_cache_outlasts_its_sandbox_and_keeps_to_its_limit(workshop, spec):
    def run(grant):
        with JobSandbox() as sandbox:
            model, samples = sandbox.open(workshop.ipfs, spec, WorkerOptions(), grant)
            batch = samples.draw_first(spec, BATCH)
            model.prepare(batch)
            entries = {file: file.read_bytes() for file in grant.folder.glob("*/*")}
            return model.gradient(batch).vector.tobytes(), entries

    gradient, entries = run(CacheGrant(workshop.root / "cache"))
    assert len(entries) == BATCH
    assert run(CacheGrant(workshop.root / "cache")) == (gradient, entries), "a new entry would have another nonce"
    limit = sum(map(len, entries.values())) // 2
    same, few = run(CacheGrant(workshop.root / "small", limit))
    assert same == gradient and 0 < sum(map(len, few.values())) <= limit


def test_the_sponsor_runs_the_frozen_layers_for_its_first_checkpoint_only(workshop, base):  # noqa: F811
    rows = [sung(workshop.root, f"{number:05b}".replace("0", "a").replace("1", "z")) for number in range(32)]
    options = {"validation_split": 0.25, "batch": BATCH}
    spec = store_program(workshop.ipfs, workshop.draft(base, rows, **options), TrainingOptions(**options))

    def score(states, step):
        scorer = load_scorer(workshop.ipfs, spec, Validation(), states)
        return scorer.extend(ValidationCurve(), scorer.model.vector() + np.float32(step / 100), step)

    first, second = Counting(workshop.root / "states"), Counting(workshop.root / "states")
    before, after = score(first, 0), score(second, 1)
    assert (len(first.threads), len(second.threads)) == (before.samples, 0)
    assert after == score(StateCache(workshop.root / "none", max_bytes=0), 1)
    assert after.points[0].loss != before.points[0].loss

"""A trainer whose GPU fails in a fully audited job keeps its pay and its stake."""

import pytest

from hydra_node.trainer import session
from tests.support.exact import fake_cards
from tests.support.exact.fake_cards import FakeCard
from tests.support.validator.audited_job import RATE, Seat, audited_job
from tests.support.validator.validators import running_world

pytestmark = pytest.mark.slow
STEPS = 12


@pytest.fixture
def world(tmp_path):
    yield from running_world(tmp_path, block_time=0, appeal_seconds=0, grace_seconds=900)


async def test_the_cpu_takes_over_from_a_card_that_flips_a_bit(world, monkeypatch, tmp_path, caplog):
    fake_cards.install_in_sandboxes(monkeypatch, tmp_path, FakeCard("flipped bit", healthy_runs=20), repeated_share=1)
    async with audited_job(world, {"val": Seat()}, "gpu", steps=STEPS, audit_rate=1.0, min_trainers=1) as job:
        await job.train("gpu", device="cuda:0")
        await job.certified(STEPS)
        assert await job.profit("gpu") == STEPS * job.job.spec.global_batch * RATE
    assert caplog.text.count("not using the GPU cuda:0: it gave two different results") == 1


async def test_a_trainer_whose_cpu_cannot_keep_up_leaves_with_its_pay(world, monkeypatch, tmp_path):
    fake_cards.install_in_sandboxes(monkeypatch, tmp_path, FakeCard("lost device", healthy_runs=20))
    wait_for_launch, patience = session.TrainingSession.wait_for_launch, []

    async def without_patience(self):
        patience.append(self._sandbox.patience)
        self._sandbox.patience = 0.0
        return await wait_for_launch(self)

    monkeypatch.setattr(session.TrainingSession, "wait_for_launch", without_patience)
    async with audited_job(world, {"val": Seat()}, "gpu", "cpu", steps=40, audit_rate=1.0, min_trainers=1) as job:
        trainer = await job.train("gpu", device="cuda:0")
        await job.until(lambda: trainer.reported("left"), "the trainer's leaving")
        assert "without its GPU" in trainer.reported("job_failed")[0]["text"]
        assert session.KEEP_UP_SECONDS <= patience[0] < 3600
        await job.train("cpu")
        await job.certified(40)
        profits = [await job.profit(name) for name in ("gpu", "cpu")]
        assert min(profits) > 0 and sum(profits) == 40 * job.job.spec.global_batch * RATE

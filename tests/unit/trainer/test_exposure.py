"""A trainer posts early enough to defend its work, and stops while validators cannot verify it."""

from types import SimpleNamespace
from typing import Any

import pytest

from hydra_node.chain.bindings.events import Attested, CommitteeDrawn, RecordPosted, ViewRecorded
from hydra_node.chain.events.base import Event
from hydra_node.jobs.attestations import BITS, Attestations
from hydra_node.trainer.exposure import EXPOSURE_SECONDS, Exposure
from tests.support.events import make_event
from tests.support.validator.training_round import spec


class Chain:
    """A job's events, and the part of a `JobMonitor` that follows from them for the trainer "me"."""

    def __init__(self) -> None:
        self.events: list[Any] = []
        self.now, self.job_id, self.confirmed = 0, 7, 0
        self.client, self.arbiter = SimpleNamespace(address="me"), SimpleNamespace(pending=None)
        self.reports: list[str] = []
        self.emit(CommitteeDrawn, validators="abc", weights=(9, 8, 1), committee=SimpleNamespace(total=18))

    def emit(self, kind: type[Event], /, **args: Any) -> None:
        self.events.append(make_event(kind, **args, timestamp=self.now, block_hash=len(self.events)))

    def post(self, trainer: str, last: int) -> None:
        self.emit(RecordPosted, trainer=trainer, last_step=last)

    def attest(self, validators: str, *numbers: int) -> None:
        for validator in validators:
            for first, posts, block in Attestations(self.events).missing(validator, numbers):
                self.emit(Attested, validator=validator, first=first, posts=posts, post_block_hash=block)

    def report(self, kind: str, *_: object) -> None:
        self.reports.append(kind)

    @property
    def posts(self) -> list[Any]:
        return Attestations(self.events).posts

    @property
    def unattested(self) -> list[Any]:
        return Attestations(self.events).unattested("me", self.confirmed)


def exposure(chain: Any, **changes: object) -> Exposure:
    return Exposure(chain, spec(**{"steps": 1000, **changes}))


def test_a_post_needs_most_of_the_weight_on_this_chain() -> None:
    chain = Chain()
    for step in range(BITS + 2):
        chain.post("me", step)
    chain.attest("a", *range(BITS + 2))
    chain.events.append(chain.events[-1])
    chain.emit(Attested, validator="b", first=0, posts=1, post_block_hash="of a replaced block")
    chain.emit(Attested, validator="b", first=2**255, posts=2**256 - 1, post_block_hash=0)
    assert not Attestations(chain.events).attested
    chain.attest("cb", 3, BITS + 1)
    assert set(Attestations(chain.events).attested) == {3, BITS + 1} and chain.events[-1].validator == "c"


@pytest.mark.parametrize("ending", ["attested", "confirmed"])
def test_training_pauses_while_two_posts_are_overdue(ending: str) -> None:
    chain = Chain()
    limit = exposure(chain, audit_rate=0.0)  # a sponsor's choice, which must not lift the limit
    chain.post("me", 3)
    chain.now += EXPOSURE_SECONDS + 1
    limit.update(5)
    assert not limit.paused
    chain.post("me", 7)
    assert limit.update(9) == 9 and limit.paused
    if ending == "attested":
        chain.attest("ab", 0)
    else:
        chain.confirmed = 1
    limit.update(9)
    assert not limit.paused and chain.reports == ["awaiting_attestation", "attested"]


def test_steps_are_due_when_another_trainer_posts_them_or_a_takeover_is_pending() -> None:
    chain = Chain()
    limit = exposure(chain)
    chain.post("other", 5)
    assert [limit.update(6), limit.update(7)] == [5, -1]
    chain.arbiter.pending = object()
    assert [limit.update(None), limit.update(7)] == [-1, 7]


def test_a_long_segment_is_posted_in_parts_whatever_else_was_posted() -> None:
    chain = Chain()
    limit = exposure(chain, segment_steps=1000)
    assert [limit.update(3), limit.update(500)] == [-1, -1]
    chain.now += EXPOSURE_SECONDS
    assert [limit.update(7), limit.update(8), limit.update(500)] == [-1, 3, -1]
    chain.post("me", 3)
    chain.now += EXPOSURE_SECONDS
    assert limit.update(500) == 8


def test_claims_and_posts_of_an_earlier_log_need_no_attestation() -> None:
    chain = Chain()
    chain.post("me", 3)
    chain.emit(ViewRecorded, number=0)
    chain.post("me", 0)
    assert not chain.unattested


@pytest.mark.parametrize("omitted", [0.05, 0.2, 1.0])
def test_a_trainer_backs_off_while_its_work_is_omitted(omitted: float) -> None:
    chain, batch = Chain(), spec().global_batch
    limit, computed, lost = exposure(chain, audit_rate=0.0), 0, 0
    for _ in range(5000):
        if not limit.paused:
            computed += batch
            lost += batch * (lost < omitted * computed)
        chain.now += 20
        limit.count(computed, computed - lost)
        limit.update(None)
    assert lost - 0.1 * (computed - lost) <= 100 * batch
    assert ("work_omitted" in chain.reports) == (omitted > 0.1)


@pytest.mark.parametrize(("steps", "interval"), [(20, 1), (100, 5), (1000, 10), (10_000, 50)])
def test_slow_outer_steps_share_a_post_but_never_risk_more_than_a_tenth_of_the_job(steps: int, interval: int) -> None:
    chain = Chain()
    limit = exposure(chain, steps=steps, segment_steps=1000, local={"steps": 50})
    limit.update(0)
    chain.now += EXPOSURE_SECONDS
    assert [limit.update(interval - 1), limit.update(interval)] == [-1, 0]

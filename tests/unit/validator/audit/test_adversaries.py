"""Whoever cheats ends poorer than whoever works, and is caught as soon as the formula says; without audits it pays.

Eight trainers, two of whom cheat alike, sign the same records and so vouch for each other. The training is real; each
seed is another draw of the blocks that say what is audited.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import cache
from statistics import mean

import numpy as np
import pytest
import torch

from hydra_node.jobs.admission import Roster
from hydra_node.p2p.identity import PeerId
from hydra_node.testing.adversaries.gradients import ATTACKS, Adversary, Compute
from hydra_node.testing.adversaries.members import PROTOCOL_ATTACKS
from hydra_node.training.config.deterrence import period_steps, required_rate, rounds_until_caught
from hydra_node.training.config.spec import parameter_count
from hydra_node.training.data.samples import Samples
from hydra_node.training.engine.compute import Gradient
from hydra_node.training.optim.optimizers import Vector
from hydra_node.training.tasks.registry import load_task
from hydra_validator.audit.certified_log import CertifiedLog, Promise, assign_periods
from hydra_validator.audit.findings import find
from hydra_validator.audit.replay import Auditor, Shown, Step
from hydra_validator.audit.rounds import work_of
from hydra_validator.audit.settlement import Terms, settle
from hydra_validator.audit.spool import Spool
from tests.support.validator.training_round import SWARM, Swarm, identities, samples, spec, wallet_of

DATA = samples()
STEPS, ROUND, SHARE = 24, 4, 4
ROUNDS = STEPS // ROUND
AUDIT_RATE = 0.3
PAY, PENALTY = 10, 600  # of a sample, of a cheat
HONEST = PAY * SHARE * STEPS
TERMS = Terms(chain_id=1, job_id=7, rate_per_sample=PAY, audit_fee=0)
SEEDS = range(8)
GRADIENT_CHEATS = sorted(set(ATTACKS) - {"slow", *PROTOCOL_ATTACKS})


@dataclass(slots=True)
class Posts(CertifiedLog):
    """All that was posted; of what is in `hidden`, by (step, peer), nobody can fetch the bytes."""

    hidden: set[tuple[int, str]] = field(default_factory=set)

    def shown(self, steps: Sequence[Step], promises: Iterable[Promise]) -> dict[tuple[int, str], Shown]:
        found = CertifiedLog.shown(self, steps, promises)
        return {key: replace(each, here=key not in self.hidden) for key, each in found.items()}


@cache
def trained(kind: str) -> tuple[Swarm, tuple[str, ...], Posts]:
    """The swarm after its last step, the two cheats, and all that everybody posted."""
    members = identities(8)
    cheats = tuple(str(member.peer_id) for member in members[2:4])
    job = spec(steps=STEPS, round_steps=ROUND, global_batch=8 * SHARE)
    swarm = Swarm(job, DATA, members, cheats={cheat: Adversary(kind) for cheat in cheats} if kind else {})
    swarm.train(STEPS)
    material = Posts(SWARM, swarm.peers, STEPS, Spool(parameter_count(job)))
    for peer in swarm.peers:
        posted = swarm.segment(peer)
        contents = material.add(posted.document)
        assert contents.faults == ()
        material.spool.add(posted.files.results)
        material.spool.add(posted.files.contributions)
    return swarm, cheats, material


@cache
def auditor(kind: str, rate: float) -> Auditor:
    """One for all seeds: it remembers what it has computed."""
    swarm, _, material = trained(kind)
    return Auditor(load_task(swarm.job.model_copy(update={"audit_rate": rate})), DATA, material.spool.get)


@cache
def season(kind: str, seed: int, rate: float, withhold: bool = False) -> tuple[list[int], list[int]]:
    """A job from the first round to the last: what the two cheats end with, and in which rounds they were banned.

    With `withhold`, the cheaters provide no drawn contribution.
    """
    swarm, cheats, material = trained(kind)
    paid: dict[str, int] = {}
    banned: dict[str, int] = {}
    for number in range(ROUNDS):
        promises = [
            swarm.promise(peer, range(at * ROUND, (at + 1) * ROUND), f"{kind} {seed} {at}".encode())
            for at in range(number + 1)
            for peer in swarm.peers
        ]
        promises = assign_periods(promises, period_steps(rate))
        material.hidden = {(step, cheat) for cheat in cheats for step in range(STEPS) if withhold}
        found = find(auditor(kind, rate), material, promises)
        work = work_of(found, Roster({PeerId(peer): wallet_of(peer) for peer in swarm.peers}, {}))
        settlement = settle(
            TERMS, number, work, [], previous=paid, cap=10**9, banned=list(banned), last=number + 1 == ROUNDS,
            covered=STEPS,
        )  # fmt: skip
        paid = {reward.account: reward.cumulative for reward in settlement.tree.rewards}
        banned |= dict.fromkeys(settlement.cheats, number)
    assert set(banned) <= {wallet_of(cheat) for cheat in cheats}, "an honest trainer was accused"
    assert all(paid[wallet_of(peer)] == HONEST for peer in swarm.peers if peer not in cheats)
    wallets = [wallet_of(cheat) for cheat in cheats]
    return [paid.get(w, 0) - PENALTY * (w in banned) for w in wallets], [banned.get(w, ROUNDS) for w in wallets]


@pytest.mark.parametrize("kind", GRADIENT_CHEATS)
def test_no_way_of_cheating_pays(kind: str) -> None:
    assert required_rate(PAY * SHARE, PENALTY) < AUDIT_RATE
    ends = [end for seed in SEEDS for end in season(kind, seed, AUDIT_RATE)[0]]
    assert mean(ends) < 0 < HONEST, "it does not even pay to cheat without working"


@pytest.mark.parametrize("kind", GRADIENT_CHEATS)
def test_without_audits_every_cheat_is_paid_like_honest_work(kind: str) -> None:
    assert season(kind, 0, 0.0) == ([HONEST] * 2, [ROUNDS] * 2)


def test_cheats_are_caught_within_the_rounds_that_the_formula_gives() -> None:
    limit = rounds_until_caught(AUDIT_RATE, false_per_round=ROUND, certainty=0.99)
    assert 1 < limit < ROUNDS
    rounds = [at for kind in GRADIENT_CHEATS for seed in SEEDS for at in season(kind, seed, AUDIT_RATE)[1]]
    assert mean(at < limit for at in rounds) >= 0.98
    assert min(rounds) == 0


def test_withholding_every_forgery_earns_nothing_and_is_not_slashed() -> None:
    assert all(season("sign-flip", seed, AUDIT_RATE, withhold=True) == ([0, 0], [ROUNDS] * 2) for seed in SEEDS)


@pytest.mark.parametrize("cut", [1, 4, STEPS])
@pytest.mark.parametrize("forged", [range(0, STEPS, 2), range(6), range(STEPS - 6, STEPS)])
def test_forging_then_withholding_earns_less_than_the_honest_part(cut: int, forged: range) -> None:
    swarm, (eve, _), log = trained("sign-flip")
    steps, rate = log.chain(), 0.001
    posts = [swarm.promise(eve, range(at, at + cut), b"") for at in range(0, STEPS, cut)]

    def paid(trial: int) -> bool:
        seeded = [replace(post, seed=f"{trial} {post.steps}".encode()) for post in posts]
        shown = CertifiedLog.shown(log, steps, assign_periods(seeded, period_steps(rate)))
        return not any(shown[step, eve].gradient_drawn(step, eve, rate) for step in forged)

    honest = 1 - len(forged) / STEPS
    assert mean(map(paid, range(300))) < honest**2 + 0.08 < honest


@pytest.mark.parametrize(("rate", "cut"), [(0.02, 50), (0.1, 2)])
def test_long_jobs_are_audited_close_to_the_audit_rate(rate: float, cut: int) -> None:
    _, (eve, _), log = trained("sign-flip")
    first, count = log.chain()[0], 10_000
    steps = [replace(first, step=number) for number in range(count)]
    records = dict.fromkeys(range(count), first.digest)
    posts = [Promise(eve, range(at, at + cut), b"%d" % at, records) for at in range(0, count, cut)]
    shown = log.shown(steps, assign_periods(posts, period_steps(rate)))
    assert 0.9 * rate < mean(each.gradient_drawn(*key, rate) for key, each in shown.items()) < 1.6 * rate


class Elsewhere(Adversary):
    """Honest work of another machine: more threads, and the batch in parts."""

    def __init__(self, threads: int, parts: int) -> None:
        super().__init__("slow")
        self._threads, self._parts = threads, parts

    def gradient(self, step: int, parameters: Vector, samples: Samples, compute: Compute, reject: float) -> Gradient:
        torch.set_num_threads(self._threads)
        try:
            cuts = [cut for cut in np.array_split(np.arange(len(samples)), self._parts) if len(cut)]
            weights = [np.float32(len(cut) / len(samples)) for cut in cuts]
            parts = [compute(parameters, samples.take(cut)).vector * w for cut, w in zip(cuts, weights, strict=True)]
        finally:
            torch.set_num_threads(1)
        return Gradient(np.sum(parts, axis=0, dtype=np.float32), 0.0)


@pytest.fixture
def long_job() -> Iterator[Swarm]:
    members = identities(4)
    kinds = (Elsewhere(1, 1), Elsewhere(1, 2), Elsewhere(1, 3), Elsewhere(2, 1))
    machines = {str(member.peer_id): kind for member, kind in zip(members, kinds, strict=True)}
    yield Swarm(spec(steps=500, round_steps=1, global_batch=256), DATA, members, cheats=dict(machines))


@pytest.mark.slow
def test_over_500_rounds_no_honest_trainer_is_accused(long_job: Swarm) -> None:
    swarm = long_job
    swarm.train(500)
    material = CertifiedLog(SWARM, swarm.peers, 500, Spool(parameter_count(swarm.job)))
    for peer in swarm.peers:
        posted = swarm.segment(peer)
        material.add(posted.document)
        material.spool.add(posted.files.results)
        material.spool.add(posted.files.contributions)
    promises = [
        swarm.promise(peer, range(step, step + 1), step.to_bytes(32, "big"))
        for peer in swarm.peers
        for step in range(500)
    ]
    found = find(Auditor(load_task(swarm.job), DATA, material.spool.get), material, promises)
    assert found.offences == {} and found.replay.counts() == {"verified": 2000}

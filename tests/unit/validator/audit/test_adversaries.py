"""Whoever cheats ends poorer than whoever works, and is caught as soon as the formula says; without audits it pays.

Eight trainers, two of whom cheat alike, sign the same records and so vouch for each other. The training is real; each
seed is another draw of the blocks that say what is audited.
"""

from __future__ import annotations

import math
from functools import cache
from statistics import mean

import pytest

from hydra_node.collective.tensor.codec import CODECS
from hydra_node.collective.tensor.packing import quantize, rounding_key
from hydra_node.testing.adversaries.gradients import ATTACKS, Adversary
from hydra_node.testing.adversaries.members import PROTOCOL_ATTACKS
from hydra_node.training.config.deterrence import period_steps, required_rate, rounds_until_caught
from hydra_node.training.config.spec import vector_format
from hydra_validator.audit.sampling import draw_post
from tests.support.validator.audit_rounds import RATE, STAKE, Audits
from tests.support.validator.training_round import Swarm, Vector, identities, program, samples

DATA = samples()
STEPS, ROUND, SHARE = 24, 4, 4
ROUNDS = STEPS // ROUND
AUDIT_RATE = 0.3
HONEST = RATE * SHARE * STEPS
SEEDS = range(8)
GRADIENT_CHEATS = sorted(set(ATTACKS) - {"slow", *PROTOCOL_ATTACKS})


@cache
def trained(kind: str) -> tuple[Swarm, tuple[str, ...]]:
    """Return the swarm after its last step, and its two cheaters."""
    members = identities(8)
    cheats = tuple(str(member.peer_id) for member in members[2:4])
    job = program(steps=STEPS, segment_steps=ROUND, global_batch=8 * SHARE)
    swarm = Swarm(job, DATA, members, cheats={cheat: Adversary(kind) for cheat in cheats})
    swarm.train(STEPS)
    return swarm, cheats


@cache
def season(kind: str, seed: int, rate: float, withhold: bool = False) -> tuple[list[int], list[int]]:
    """Audit a whole job, and return the cheaters' profits and the rounds in which they were banned."""
    swarm, cheats = trained(kind)
    audits, banned = Audits.of(swarm, (kind, seed), audit_rate=rate), dict[str, int]()
    for number in range(ROUNDS):
        stop = STEPS if len(banned) == len(cheats) else (number + 1) * ROUND  # one round is faster than several
        for peer in swarm.peers:
            hide = "contributions" if withhold and peer in cheats else ""
            audits.post(swarm.segment(peer, number * ROUND, stop - 1), hide=hide)
        audits.settle()
        banned = dict.fromkeys(audits.facts.banned, number) | banned
        if stop == STEPS:
            break
    assert set(banned) <= set(cheats), "an honest trainer was accused"
    assert all(audits.pay(peer) == HONEST for peer in swarm.peers if peer not in cheats)
    return [audits.pay(p) - STAKE * (p in banned) for p in cheats], [banned.get(p, ROUNDS) for p in cheats]


def draws(steps: int, cut: int, rate: float, trial: int = 0) -> set[int]:
    """Return the audited steps of one pay period that is posted in segments of `cut` steps."""
    posts = {at: dict.fromkeys(range(at, at + cut), SHARE) for at in range(0, steps, cut)}
    return {s for at, post in posts.items() for s in draw_post(b"%d %d" % (trial, at), "eve", at * SHARE, post, rate)}


@pytest.mark.parametrize("local", [None, {"steps": 10}], ids=["one gradient", "local steps"])
@pytest.mark.parametrize("codec", CODECS)
@pytest.mark.parametrize("kind", GRADIENT_CHEATS)
def test_every_replayed_cheat_is_slashed_and_honest_work_is_paid(kind: str, codec: str, local: object) -> None:
    members = identities(2)
    honest, cheat = (str(member.peer_id) for member in members)
    job = program(
        hidden=(64,), steps=2, global_batch=20, codec=codec, local=local, optimizer={"name": "adamw", "lr": 0.01}
    )
    swarm = Swarm(job, DATA, members, cheats={cheat: Adversary(kind, first=1)})
    swarm.train(2)
    audits = Audits.of(swarm).post_all(swarm)
    audits.settle()
    assert audits[cheat].verdicts.items() >= {"verified": 1, "contradicted": 1}.items()
    assert audits.facts.banned == {cheat} and audits.pay(honest) == 20 * RATE


@pytest.mark.parametrize("local", [None, {"steps": 3}], ids=["one gradient", "local steps"])
@pytest.mark.parametrize("codec", CODECS)
@pytest.mark.parametrize("flipped", [0, 1])
def test_one_flipped_bit_on_the_wire_is_slashed(codec: str, flipped: int, local: object) -> None:
    job = program(steps=1, codec=codec, local=local)
    wire = vector_format(job.spec)

    def flip(step: int, _peer: str, vector: Vector) -> Vector:
        packed = bytearray(wire.pack(quantize(vector, wire.codec, rounding_key(step, [(0, 12)]))))
        packed[0] ^= flipped  # the lowest bit of a value or of a scale
        return wire.unpack(bytes(packed))

    swarm = Swarm(job, DATA, identities(1), flip)
    swarm.train(1)
    assert len(Audits.of(swarm).post_all(swarm).settle().penalties) == flipped


@pytest.mark.slow
@pytest.mark.parametrize("kind", GRADIENT_CHEATS)
def test_no_way_of_cheating_pays(kind: str) -> None:
    assert required_rate(RATE * SHARE, STAKE) < AUDIT_RATE
    ends = [end for seed in SEEDS for end in season(kind, seed, AUDIT_RATE)[0]]
    assert mean(ends) < 0 < HONEST, "it does not even pay to cheat without working"


@pytest.mark.slow
@pytest.mark.parametrize("kind", GRADIENT_CHEATS)
def test_without_audits_every_cheat_is_paid_like_honest_work(kind: str) -> None:
    assert season(kind, 0, 0.0) == ([HONEST] * 2, [ROUNDS] * 2)


@pytest.mark.slow
def test_cheats_are_caught_within_the_rounds_that_the_formula_gives() -> None:
    limit = rounds_until_caught(AUDIT_RATE, false_per_round=ROUND, certainty=0.99)
    assert 1 < limit < ROUNDS
    rounds = [at for kind in GRADIENT_CHEATS for seed in SEEDS for at in season(kind, seed, AUDIT_RATE)[1]]
    assert mean(at < limit for at in rounds) >= 0.98
    assert min(rounds) == 0


@pytest.mark.slow
def test_withholding_every_forgery_earns_nothing_and_is_not_slashed() -> None:
    assert all(season("sign-flip", seed, AUDIT_RATE, withhold=True) == ([0, 0], [ROUNDS] * 2) for seed in SEEDS)


@pytest.mark.parametrize("cut", [1, 4, STEPS])
@pytest.mark.parametrize("forged", [range(0, STEPS, 2), range(6), range(STEPS - 6, STEPS)])
def test_forging_then_withholding_earns_less_than_the_honest_part(cut: int, forged: range) -> None:
    def paid(trial: int) -> bool:
        return draws(STEPS, cut, 0.001, trial).isdisjoint(forged)

    honest = 1 - len(forged) / STEPS
    assert mean(map(paid, range(300))) < honest**2 + 0.08 < honest


@pytest.mark.parametrize(("rate", "cut"), [(0.02, 50), (0.1, 2)])
def test_long_jobs_are_audited_close_to_the_audit_rate(rate: float, cut: int) -> None:
    steps = math.ceil(period_steps(rate) / cut) * cut
    assert 0.9 * rate < mean(len(draws(steps, cut, rate, n)) / steps for n in range(10_000 // steps)) < 1.6 * rate


@pytest.mark.slow
def test_over_500_rounds_no_honest_trainer_is_accused() -> None:
    swarm = Swarm(program(steps=500, segment_steps=1, global_batch=32), DATA, identities(4), device="reference")
    swarm.train(500)
    audits = Audits.of(swarm)
    for step in range(500):
        assert not audits.post_all(swarm, step, step).settle().penalties
    assert audits.verdicts() == {"verified": 2000}

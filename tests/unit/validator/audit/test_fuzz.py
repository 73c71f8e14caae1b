"""Whatever a member posts, rounds reach a result and attested work is paid."""

import os
import random
from typing import Any

import pytest
from msgspec import Struct, structs

from hydra_node.collective.protocol import record
from hydra_node.training.journal.journal import JournalEntry, JournalView, UnconfirmedClaim
from tests.support.validator.audit_rounds import DAY, RATE, Audits
from tests.support.validator.training_round import Swarm
from tests.unit.validator.audit.test_replay import ANN, BEN, EVE, trained

SEEDS = int(os.environ.get("HYDRA_POSTS", "60"))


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


def forged(swarm: Swarm, entry: JournalEntry | JournalView, rng: random.Random) -> Any:
    """Return an entry whose record is mutated and, most of the time, certified again."""
    made = record.decode(entry.record)
    for _ in range(rng.choice([1, 1, 2, 3])):
        made = mutated(made, rng)
    if rng.random() < 0.2:
        made = structs.replace(made, swarm=b"another")
    proof = swarm.certificate(made, swarm.identities) if rng.random() < 0.8 else entry.certificate
    return structs.replace(entry, record=record.encode(made), certificate=proof)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::RuntimeWarning")
@pytest.mark.parametrize("seed", range(SEEDS))
def test_a_mutated_post_breaks_no_round(seed: int) -> None:
    rng, swarm = random.Random(seed), trained(4)
    audits = Audits.of(swarm).post_all(swarm, 0, 3).attest()
    audits.attested_only = True
    if rng.random() < 0.3:
        swarm.change_view((BEN,))
        swarm.views[-1] = forged(swarm, swarm.views[-1], rng)
    swarm.train(2)
    entries, target = swarm.entries[EVE][rng.choice([2, 4]) :], rng.choice(["record", "record", "document"])
    if target == "record":
        at = rng.randrange(len(entries))
        entries[at] = forged(swarm, entries[at], rng)
    posted = swarm.posted(EVE, entries, entries[0].step, 5)
    if target == "document":
        claim = UnconfirmedClaim(4, bytes(32), bytes(32), "x")
        document = mutated(structs.replace(posted.document, unconfirmed=(claim,)), rng)
        posted = posted._replace(document=structs.replace(document, first=entries[0].step, last=5))
    audits.post(posted, author=EVE)
    audits.post(swarm.segment(ANN, 4, 5))
    for seconds in (200, 11 * DAY, 40 * DAY):
        if audits.attest().settle(seconds).last:
            break
    assert ANN in audits.facts.banned or audits.pay(ANN) >= 16 * RATE


def test_a_record_without_incarnations_is_invalid() -> None:
    swarm = trained()
    audits, entry = Audits.of(swarm).post_all(swarm), swarm.entries[EVE][0]
    made = structs.replace(record.decode(entry.record), swarm=b"another", incarnations=())
    audits.post(swarm.posted(EVE, [structs.replace(entry, record=record.encode(made))], 0, 0))
    assert audits.settle().total == 96 * RATE

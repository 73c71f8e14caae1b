"""No post makes later rounds fail, hides the work of others or earns a second draw."""

import asyncio
import math
from collections.abc import Callable
from dataclasses import replace
from typing import Any
from unittest.mock import AsyncMock, MagicMock

import numpy as np
import pytest
from msgspec import msgpack
from msgspec.structs import replace as forge

from hydra_node.collective.protocol import certificate, record
from hydra_node.collective.tensor.vectors import NORM_SLACK
from hydra_node.storage.ipld.cid import Cid
from hydra_node.training.data.sampler_state import InvalidPlanError, SamplerState
from hydra_node.training.optim import optimizers
from hydra_validator.audit.downloads import Downloads
from hydra_validator.audit.evidence import decode_report
from hydra_validator.audit.judge import TrainingJudge
from hydra_validator.audit.settlement import Round
from hydra_validator.committee.judge import Check, Proposal
from tests.support.validator.audit_rounds import RATE, Audits
from tests.support.validator.training_round import Swarm, identities, program, wallet_of
from tests.unit.validator.audit.test_evidence import Store
from tests.unit.validator.audit.test_replay import ANN, DATA, EVE, trained


def test_a_certificate_that_is_valid_only_in_its_posted_order_does_not_break_later_rounds() -> None:
    swarm, sybils = trained(), ("0", "1")  # sorted before the members in the carryover
    audits, entries = Audits.of(swarm), swarm.entries[EVE]
    audits.update(wallets={peer: wallet_of(peer) for peer in (*swarm.peers, *sybils)})
    proof = certificate.decode(entries[3].certificate)
    proof.votes.update(dict.fromkeys(sybils, bytes(64)))
    entries[3] = forge(entries[3], certificate=msgpack.encode(proof))
    audits.post(swarm.segment(EVE, 0, 3))
    audits.post_all(swarm, 0, 3, but=EVE).settle()
    assert audits.post_all(swarm, 4).settle().total == 96 * RATE


@pytest.mark.parametrize("padding", [{"rejected": {"": "x" * 10**5}}, {"ranges": {"x" * 4000: ((0, 1),)}}])
def test_padding_reaches_neither_the_carryover_nor_the_checkpoint(padding: dict[str, Any]) -> None:
    swarm = trained(1)
    audits, (entry,) = Audits.of(swarm), swarm.entries[EVE]
    made = forge(record.decode(entry.record), **padding)
    entry = forge(entry, record=record.encode(made), certificate=swarm.certificate(made, swarm.identities))
    audits.post(swarm.posted(EVE, [entry]))
    assert audits.audit().found.steps == 0


def test_retries_cannot_be_saved_up_for_one_huge_contribution() -> None:
    state = SamplerState()
    for end in range(10, 1001, 10):
        state = state.after({"idle": ((end - 10, end),)}, (), 10)
    with pytest.raises(InvalidPlanError):
        state.after({EVE: ((0, 1000),)}, (EVE,), 10)


def test_posting_rival_records_and_certifying_the_undrawn_one_does_not_pay() -> None:
    def branch(noise: int) -> Swarm:
        def spoil(step: int, _peer: str, vector: Any) -> Any:
            return np.full_like(vector, noise) if step == 7 else vector

        swarm = Swarm(program(audit_rate=0.01), DATA, identities(1), spoil)
        swarm.train(8)
        return swarm

    rivals, profits = [branch(noise) for noise in range(4)], []
    for chosen in rivals[1:]:
        audits = Audits.of(chosen).post_all(chosen, 0, 6)
        for rival in rivals:
            *_, before, entry = rival.entries[ANN]
            audits.post(rival.posted(ANN, [forge(entry, certificate=before.certificate)], 7))
        profits.append(audits.post_all(chosen, 7).settle().total)
    assert profits == [0, 0, 0]


def test_a_statement_does_not_grow_with_the_number_of_leaders() -> None:
    swarm = trained(1)
    settlement = Audits.of(swarm).post_all(swarm).audit()
    settlement.found.account(ANN).left_out = {str(n): n for n in range(200)}
    statements = type(settlement)(settlement.found, settlement.previous).statements
    assert [each.left_out for each in statements if each.left_out] == [{"199": 199, "198": 198, "197": 197}]


async def test_a_document_that_trickles_until_the_deadline_hides_no_stored_evidence() -> None:
    swarm, store = trained(), Store()
    audits, services = Audits.of(swarm).post_all(swarm, but=EVE), MagicMock()
    audits.audit()
    audits.post(swarm.segment(EVE))
    store.content = {Cid.parse(cid): data for cid, data in audits.files.items()}
    store.trickled.add(Cid.parse(audits.facts.posts[-1].cid))
    downloads = Downloads(store, "tag", audits.vectors, 1000, lambda *_: None)
    await downloads.fetch(audits.asked)

    async def until(_condition: Callable[[], object], _what: str) -> None:
        while store.trickled.isdisjoint(store.asked):  # noqa: ASYNC110  set by a thread
            await asyncio.sleep(0.01)

    services.watch.until = until
    judge: Any = TrainingJudge(services, 7)
    judge._loaded = audits.spec, downloads
    judge._round = AsyncMock(return_value=Round(audits.spec, audits.facts, audits.document, downloads))
    try:
        assert decode_report(await judge.holdings(MagicMock(), 0)) == sum(1 << bit for bit in audits.asked.values())
    finally:
        await downloads.forget(lambda _: True)


async def test_a_result_with_correct_pay_and_a_forged_document_is_false() -> None:
    swarm = trained(2)
    audits, services = Audits.of(swarm).post_all(swarm), MagicMock()
    settlement, result = audits.audit(), audits.settle()
    services.watch.until = lambda *_: asyncio.Event().wait()
    judge: Any = TrainingJudge(services, 7)
    judge._loaded, judge._round = (audits.spec, MagicMock()), AsyncMock()
    judge._audit, judge._publish = AsyncMock(return_value=settlement), AsyncMock(return_value=result)
    assert (
        await judge.check(Proposal(MagicMock(last_resort=False), replace(result, evidence_cid="forged")), 0)
        is Check.FALSE
    )


def test_a_swarm_that_clips_its_work_to_nothing_is_not_paid(monkeypatch: pytest.MonkeyPatch) -> None:
    chosen = Swarm(program(), DATA, identities(3))
    with monkeypatch.context() as patch:
        patch.setattr("hydra_node.collective.tensor.vectors.clip_factors", lambda norms, *_: (0.0,) * len(norms))
        chosen.train(8)
    assert Audits.of(chosen).post_all(chosen).settle().total == 0
    overstated = Swarm(program(), DATA, identities(3), clip=4.0)
    monkeypatch.setattr(overstated, "declare", lambda _: 1e9)
    overstated.train(8)
    assert len(Audits.of(overstated).post_all(overstated).settle().penalties) == 3


@pytest.mark.parametrize(("last_bits", "penalties"), [(0, 0), (1, 3)])
def test_the_limit_on_a_declared_norm_is_the_same_on_every_machine(
    last_bits: int, penalties: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise a trainer could aim at the limit, and have the committee slashed by a jury that rounds differently."""
    swarm = Swarm(program(), DATA, identities(3), clip=4.0)

    def declare(vector: Any) -> float:
        limit = NORM_SLACK * optimizers.norm(vector)  # the only norm that has the same bits everywhere
        return limit + last_bits * math.ulp(limit)

    monkeypatch.setattr(swarm, "declare", declare)
    swarm.train(2)
    assert len(Audits.of(swarm).post_all(swarm).settle().penalties) == penalties

"""An audit pays honest work, finds false work, and believes nobody's word."""

from __future__ import annotations

import dataclasses
from functools import partial

import msgspec
import numpy as np
import pytest

from hydra_node.collective.protocol import record
from hydra_node.collective.protocol.ruling import Ruling
from hydra_node.collective.tensor import sharding
from hydra_node.jobs.admission import Roster
from hydra_node.p2p.identity import PeerId
from hydra_node.testing.adversaries.gradients import Adversary
from hydra_node.training.config.spec import parameter_count
from hydra_node.training.data.samples import Samples
from hydra_node.training.engine import compute, verification
from hydra_node.training.journal.journal import JournalEntry
from hydra_node.training.tasks.registry import load_task
from hydra_validator.audit.certified_log import CertifiedLog, Promise
from hydra_validator.audit.findings import find, left_out
from hydra_validator.audit.replay import MAX_INCONCLUSIVE, PAID, Auditor, Replay, Verdict
from hydra_validator.audit.rounds import work_of
from hydra_validator.audit.sampling import drawn
from hydra_validator.audit.spool import Spool
from tests.support.validator.training_round import SWARM, Posted, Swarm, Vector, identities, samples, spec

DATA = samples()
SEED = b"\x01" * 32


def trained(**options: object) -> Swarm:
    swarm = Swarm(spec(), DATA, identities(3), **options)  # type: ignore[arg-type]  # passed through as they are
    swarm.train(8)
    return swarm


def empty(swarm: Swarm, trainers: tuple[str, ...] | None = None) -> CertifiedLog:
    spool = Spool(parameter_count(swarm.job))
    return CertifiedLog(SWARM, swarm.peers if trainers is None else trainers, swarm.job.steps, spool)


def add(material: CertifiedLog, posted: Posted) -> list[str]:
    """Takes in a segment with its files; all that was wrong with its records and results."""
    contents, files = material.add(posted.document), posted.files
    material.spool.add(files.results)
    results = zip(posted.document.entries, contents.results, strict=True)
    wrong = [entry.step for entry, digest in results if digest and digest not in material.spool]
    material.spool.add(files.contributions)
    return [*contents.faults, *(f"result {step}" for step in wrong)]


def posted(swarm: Swarm, peers: tuple[str, ...] | None = None) -> CertifiedLog:
    material = empty(swarm)
    for peer in swarm.peers if peers is None else peers:
        assert add(material, swarm.segment(peer)) == []
    return material


def promises(swarm: Swarm, peers: tuple[str, ...] | None = None, seed: bytes = SEED) -> list[Promise]:
    return [swarm.promise(peer, range(swarm.job.steps), seed) for peer in (swarm.peers if peers is None else peers)]


def audit(swarm: Swarm, material: CertifiedLog, rate: float = 1.0, peers: tuple[str, ...] | None = None) -> Replay:
    """What an auditor finds; `peers` are those who posted, everybody if not given."""
    steps = material.chain()
    job = swarm.job.model_copy(update={"audit_rate": rate})
    return Auditor(load_task(job), DATA, material.spool.get).judge(steps, material.shown(steps, promises(swarm, peers)))


def test_honest_work_is_verified_and_every_sample_counted() -> None:
    swarm = trained()
    outcome = audit(swarm, posted(swarm))
    assert outcome.counts() == {"verified": 24}
    assert (outcome.steps, outcome.false_sums, outcome.wrong_states, outcome.stopped) == (8, (), (), "")
    assert sum(j.samples for j in outcome.judgements.values()) == 8 * 12
    assert max(j.error for j in outcome.judgements.values()) < 1e-6


def flip_from(first: int, cheat: str) -> object:
    def spoil(step: int, peer: str, vector: Vector) -> Vector:
        return -vector if peer == cheat and step >= first else vector

    return spoil


def test_a_flipped_sign_is_contradicted_and_nobody_else_is() -> None:
    cheat = str(identities(3)[1].peer_id)
    swarm = trained(spoil=flip_from(3, cheat))
    outcome = audit(swarm, posted(swarm))
    false = {key for key, j in outcome.judgements.items() if j.verdict is Verdict.CONTRADICTED}
    assert false == {(3, cheat)}
    assert outcome.counts(cheat) == {"verified": 3, "contradicted": 1, "forfeited": 4}
    assert outcome.false_sums == (), "the swarm summed honestly what it was given"


@pytest.mark.parametrize("rate", [1.0, 0.5])
def test_inconclusive_work_is_paid_up_to_a_cap_and_never_slashed(rate: float) -> None:
    noisy = str(identities(3)[1].peer_id)
    swarm = Swarm(spec(steps=24), DATA, identities(3), lambda _, p, v: v * np.float32(1.0009) if p == noisy else v)
    swarm.train(24)
    outcome = audit(swarm, posted(swarm), rate)
    first_unpaid = [step for step in range(24) if outcome.judgements[step, noisy].error >= 0][MAX_INCONCLUSIVE]
    unpaid = {key: j.verdict for key, j in outcome.judgements.items() if j.verdict not in PAID}
    assert unpaid == {(step, noisy): Verdict.CAPPED for step in range(first_unpaid, 24)}


def test_a_capped_trainer_is_still_slashed_for_a_false_gradient() -> None:
    swarm = trained(spoil=lambda step, _, vector: vector * np.float32(1.0009 if step < 7 else -1))
    assert audit(swarm, posted(swarm)).counts(swarm.peers[0]) == {"inconclusive": 3, "capped": 4, "contradicted": 1}


def test_the_settlement_names_capped_work_and_no_offense() -> None:
    swarm = trained(spoil=lambda _step, _peer, vector: vector * np.float32(1.0009))
    material, peer = posted(swarm), swarm.peers[0]
    found = find(Auditor(load_task(swarm.job), DATA, material.spool.get), material, promises(swarm))
    [work] = work_of(found, Roster({PeerId(peer): "0xa"}, {}))
    assert (work.unpaid, work.offence) == ({"capped": 5 * 4}, "")


def test_a_late_conviction_gives_the_same_result_as_an_early_one() -> None:
    swarm = trained(spoil=flip_from(2, str(identities(3)[1].peer_id)))
    material = posted(swarm)
    steps = material.chain()
    shown = material.shown(steps, promises(swarm))
    auditor = Auditor(load_task(swarm.job), DATA, material.spool.get)
    auditor.judge(steps, {key: each for key, each in shown.items() if key[0] >= 5})
    assert auditor.judge(steps, shown) == audit(swarm, material)


def test_who_was_given_a_false_state_is_not_blamed_for_what_follows_from_it() -> None:
    swarm = Swarm(spec(), DATA, identities(3))
    swarm.train(5)
    swarm.state.parameters += np.float32(0.1)
    swarm.train(3)
    outcome = audit(swarm, posted(swarm))
    assert outcome.counts() == {"verified": 15, "unavailable": 9}
    assert outcome.wrong_states == (5, 6, 7)


@pytest.mark.parametrize(
    "spoiled",
    [
        lambda v: v * np.float32(1.002),
        np.zeros_like,
        lambda v: np.full_like(v, np.nan),
        lambda v: v + np.float32(0.01) * np.abs(v).max(),
    ],
)
def test_small_and_senseless_lies_are_found(spoiled: object) -> None:
    cheat = str(identities(3)[2].peer_id)
    swarm = Swarm(spec(), DATA, identities(3), lambda s, p, v: spoiled(v) if (p, s) == (cheat, 0) else v)  # type: ignore[operator]  # a lambda
    swarm.train(1)
    outcome = audit(swarm, posted(swarm))
    assert outcome.judgements[0, cheat].verdict is Verdict.CONTRADICTED
    assert outcome.counts()["verified"] == 2


def test_who_does_not_post_is_unavailable_and_blocks_nobody() -> None:
    swarm = trained()
    silent = swarm.peers[0]
    outcome = audit(swarm, posted(swarm, swarm.peers[1:]), peers=swarm.peers[1:])
    assert outcome.counts() == {"unavailable": 8, "verified": 16}
    assert all(j.verdict is Verdict.UNAVAILABLE for (_, who), j in outcome.judgements.items() if who == silent)


def test_an_undrawn_contribution_costs_no_computing() -> None:
    swarm = trained()
    outcome = audit(swarm, posted(swarm), rate=0.0)
    assert outcome.counts() == {"undrawn": 24}
    assert all(j.error < 0 for j in outcome.judgements.values())


def test_the_draw_follows_the_rate_and_the_seed() -> None:
    def draw(seed: bytes) -> set[int]:
        return {step for step in range(4000) if drawn([seed], step, "peer", 0.1)}

    first, second = draw(SEED), draw(b"\x02" * 32)
    assert 320 <= len(first) <= 480
    assert first != second
    assert not any(drawn([SEED], step, "peer", 0.0) for step in range(100))
    assert all(drawn([SEED], step, "peer", 1.0) for step in range(100))


def test_a_gap_in_the_records_ends_the_replay_and_a_view_change_does_not() -> None:
    swarm = Swarm(spec(), DATA, identities(3))
    swarm.train(3)
    swarm.change_view((swarm.peers[0],))
    swarm.train(3)
    swarm.change_view(())
    swarm.train(2)
    assert audit(swarm, posted(swarm)).counts() == {"verified": 3 * 3 + 3 * 2 + 2 * 3}
    assert audit(swarm, posted(swarm, (swarm.peers[0],))).steps == 3, "steps 3 to 5 are known to the others only"


def forge(entry: JournalEntry, **changes: object) -> JournalEntry:
    return msgspec.structs.replace(entry, **changes)


def refused(swarm: Swarm, entry: JournalEntry) -> list[str]:
    material = empty(swarm)
    faults = add(material, swarm.posted(swarm.peers[0], [entry]))
    assert material.chain() == []
    return faults


def test_steps_beyond_a_takeover_are_void_if_the_chain_knows_of_it() -> None:
    members = identities(3)
    swarm, gone = Swarm(spec(), DATA, members), Swarm(spec(), DATA, members)
    swarm.train(4)
    gone.train(6)
    founder = members[1]
    swarm.take_over(founder)
    swarm.train(4)
    for ruling, contributors in ((Ruling((str(founder.peer_id),)), [3, 3, 3, 3, 1, 1, 1, 1]), (Ruling(), [3] * 6)):
        material = empty(swarm)
        material.rule = partial(Ruling, ruling.founders)
        for peer in swarm.peers:
            add(material, gone.segment(peer))
        add(material, swarm.segment(str(founder.peer_id)))
        assert [len(step.contributors) for step in material.chain()] == contributors
        assert material.double_votes() == {}


def test_forged_entries_do_not_count() -> None:
    swarm = trained()
    entry = swarm.entries[swarm.peers[0]][0]
    true = record.decode(entry.record)
    assert refused(swarm, forge(entry, certificate=_votes_of_one(entry))) == []
    changed = record.encode(msgspec.structs.replace(true, samples=(9, 9, 9)))
    assert refused(swarm, forge(entry, record=changed)) == [], "the certificate is of another record"
    assert refused(swarm, forge(entry, result=entry.result[:-4])) == ["result 0"], "the record holds, not its result"
    assert refused(swarm, forge(entry, result=entry.contribution)) == ["result 0"]
    other = record.encode(msgspec.structs.replace(true, swarm=b"another"))
    assert "another swarm" in refused(swarm, forge(entry, record=other))[0]
    assert "not of step 1" in refused(swarm, forge(entry, step=1))[0]
    assert "no step 8" in refused(swarm, forge(entry, step=8))[0]
    assert "cannot decode record" in refused(swarm, forge(entry, record=b"\xff"))[0]
    assert "cannot decode certificate" in refused(swarm, forge(entry, certificate=b""))[0]


def test_a_false_certificate_beside_a_true_one_harms_nobody() -> None:
    swarm = trained()
    first, second = swarm.peers[:2]
    spoiled = [forge(entry, certificate=_votes_of_one(entry), result=b"") for entry in swarm.entries[first]]
    material = empty(swarm)
    assert add(material, swarm.posted(first, spoiled)) == [f"result {step}" for step in range(8)]
    add(material, swarm.segment(second))
    assert len(material.chain()) == 8


def test_a_false_results_file_harms_nobody_when_another_is_true() -> None:
    swarm = trained()
    first, second = swarm.peers[:2]
    false = [forge(entry, result=bytes(len(entry.result))) for entry in swarm.entries[first]]
    material = empty(swarm)
    assert len(add(material, swarm.posted(first, false))) == 8
    assert not material.chain()
    add(material, swarm.segment(second))
    assert audit(swarm, material, peers=(first, second)).counts() == {"unavailable": 8, "verified": 16}


def test_bytes_that_are_not_the_recorded_ones_are_withheld() -> None:
    swarm = trained()
    liar = swarm.peers[0]
    other = [forge(entry, contribution=entry.result) for entry in swarm.entries[liar][:3]]
    short = [forge(entry, contribution=entry.contribution[:-4]) for entry in swarm.entries[liar][3:4]]
    material = posted(swarm, swarm.peers[1:])
    add(material, swarm.posted(liar, [*other, *short, *swarm.entries[liar][4:]]))
    assert audit(swarm, material).counts() == {"verified": 16, "withheld": 8}
    assert audit(swarm, material, rate=0.0).counts() == {"undrawn": 24}, "nobody looks at what is not drawn"


def test_who_cannot_show_what_a_drawn_sum_is_checked_with_is_not_paid_for_it_and_owes_nothing() -> None:
    swarm = trained()
    gone = swarm.peers[0]
    material = posted(swarm, swarm.peers[1:])
    material.add(swarm.segment(gone).document)
    steps, rate = material.chain(), 0.3
    seed = SEED
    mine = {step: each for (step, peer), each in material.shown(steps, promises(swarm)).items() if peer == gone}
    undrawn = [step for step, each in mine.items() if not each.gradient_drawn(step, gone, rate)]
    summed = {step for step in undrawn if drawn([seed], step, "", rate, of="sum")}
    assert 0 < len(summed) < len(undrawn)
    job = swarm.job.model_copy(update={"audit_rate": rate})
    shown = material.shown(steps, promises(swarm, seed=seed))
    outcome = Auditor(load_task(job), DATA, material.spool.get).judge(steps, shown)
    found = {step: outcome.judgements[step, gone].verdict for step in undrawn}
    assert found == {step: Verdict.UNAVAILABLE if step in summed else Verdict.UNDRAWN for step in undrawn}


def _votes_of_one(entry: JournalEntry) -> bytes:
    from hydra_node.collective.protocol import certificate

    proof = certificate.decode(entry.certificate)
    one = dict(list(proof.votes.items())[:1])
    forged = {peer: bytes(64) for peer in list(proof.votes)[1:]}
    return certificate.encode(msgspec.structs.replace(proof, votes={**one, **forged}))


def test_a_swarm_of_strangers_is_refused() -> None:
    swarm = trained()
    material = empty(swarm, swarm.peers[:2])
    faults = material.add(swarm.segment(swarm.peers[0]).document).faults
    assert len(faults) == 9 and "not trainers of the job" in faults[0]


def test_a_trainer_alone_cannot_outvote_the_swarm() -> None:
    swarm = trained()
    loner = Swarm(spec(), DATA, identities(1))
    loner.train(8)
    for order in ((swarm, loner), (loner, swarm)):
        material = empty(swarm)
        for which in order:
            add(material, which.segment(swarm.peers[0] if which is loner else swarm.peers[1]))
        assert [set(step.contributors) for step in material.chain()] == [set(swarm.peers)] * 8


def test_whoever_did_not_sign_for_bytes_is_not_blamed_for_them() -> None:
    victim = str(identities(3)[1].peer_id)
    swarm = trained(unsigned=victim, spoil=flip_from(0, victim))
    outcome = audit(swarm, posted(swarm))
    assert {j.verdict for (_, who), j in outcome.judgements.items() if who == victim} == {Verdict.UNAVAILABLE}
    assert outcome.counts() == {"unavailable": 8, "verified": 16}


def test_a_shard_that_is_not_the_mean_is_named_with_its_owner() -> None:
    owner = str(identities(3)[2].peer_id)  # so small a model has one shard, the last member's
    swarm = trained(false_sums={owner: 2})
    material = posted(swarm)
    outcome = audit(swarm, material)
    assert outcome.false_sums == ((2, owner),)
    assert outcome.counts() == {"verified": 24}, "the gradients were right all the same"
    assert material.vouched(material.chain()[2], owner)
    assert audit(swarm, material, rate=0.0).false_sums == ()


def test_an_owner_who_did_not_vote_for_a_false_sum_is_not_blamed() -> None:
    other, owner = (str(identity.peer_id) for identity in identities(3)[1:])
    swarm = trained(false_sums={owner: 2}, silent_voter=owner)
    material = posted(swarm)
    assert audit(swarm, material).false_sums == ((2, owner),)
    step = material.chain()[2]
    assert not material.vouched(step, owner), "somebody else may have passed on the part in its name"
    assert material.vouched(step, other)


def test_a_false_sum_that_several_groups_worked_on_is_found_and_blamed_on_nobody(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(sharding, "MAX_GROUP_SIZE", 2)
    sharding.layout.cache_clear()
    try:
        swarm = trained(false_sums={str(identities(3)[2].peer_id): 2})
        material = posted(swarm)
        ((step, owner),) = audit(swarm, material).false_sums
        assert step == 2 and not material.vouched(material.chain()[2], owner)
    finally:
        sharding.layout.cache_clear()


def test_what_was_computed_once_is_not_computed_again(monkeypatch: pytest.MonkeyPatch) -> None:
    swarm = trained()
    material = posted(swarm)
    steps, told = material.chain(), promises(swarm)
    auditor = Auditor(load_task(swarm.job), DATA, material.spool.get)
    computed: list[int] = []
    honest = verification.verify

    def counted(model: compute.FlatModel, batch: Samples, submitted: Vector, seed: bytes) -> verification.Comparison:
        computed.append(len(batch))
        return honest(model, batch, submitted, seed)

    monkeypatch.setattr(verification, "verify", counted)
    first = auditor.judge(steps[:5], material.shown(steps[:5], told[:2]))
    assert first.counts() == {"unavailable": 5, "verified": 10} and len(computed) == 10
    everything = auditor.judge(steps, material.shown(steps, told))
    assert len(computed) == 24, "the last trainer's, also of steps that were gone through before"
    assert everything == audit(swarm, material)
    assert auditor.judge(steps, material.shown(steps, told)) == everything and len(computed) == 24 + 24


def test_auditors_who_come_late_or_see_another_order_find_the_same() -> None:
    swarm = trained(cheats={str(identities(3)[0].peer_id): Adversary("scale", 5)})
    material = posted(swarm)
    steps, told = material.chain(), promises(swarm)
    gradual = Auditor(load_task(swarm.job), DATA, material.spool.get)
    for known in (2, 3, 7, 8):
        for posts in (told[2:], told):
            outcome = gradual.judge(steps[:known], material.shown(steps[:known], posts))
    assert outcome == audit(swarm, material)
    assert outcome.counts() == {"contradicted": 1, "forfeited": 2, "verified": 21}


def rival(swarm: Swarm, entry: JournalEntry, voter: int, **changes: object) -> JournalEntry:
    """Another record at the place of an entry, with the vote of one member."""
    made = msgspec.structs.replace(record.decode(entry.record), **changes)
    return forge(entry, record=record.encode(made), certificate=swarm.certificate(made, [swarm.identities[voter]]))


def test_two_votes_in_one_attempt_prove_a_lie_of_their_signer_alone() -> None:
    swarm = trained()
    material = posted(swarm)
    assert material.double_votes() == {}
    entry = swarm.entries[swarm.peers[0]][3]
    add(material, swarm.posted(swarm.peers[0], [rival(swarm, entry, 1, result_digest=b"\x07" * 32)]))
    assert material.double_votes() == {swarm.peers[1]: record.decode(entry.record).height}
    assert len(material.chain()) == 8, "a single vote is no certificate"


def test_a_swarm_that_lost_its_state_and_began_anew_is_paid_for_all_steps() -> None:
    three = identities(3)
    for before, after in ((three, three[::-1]), (three[::-1], three)):
        lost, swarm = Swarm(spec(), DATA, before), Swarm(spec(), DATA, after)
        lost.train(2)
        swarm.train(8)
        material = posted(swarm)
        assert add(material, lost.segment(lost.peers[0])) == []
        assert audit(swarm, material).counts() == {"verified": 24}


def test_who_posts_before_the_work_learns_no_draw_by_it() -> None:
    swarm = trained()
    material = posted(swarm)
    steps, early = material.chain(), b"known before the work"
    eve = swarm.peers[0]
    for records in (None, {step: bytes(32) for step in range(8)}):
        shown = material.shown(steps, [Promise(eve, range(8), early, records)])
        assert not any(each.here for each in shown.values()), "such a post shows nothing, whoever has the bytes"
    both = material.shown(steps, [Promise(eve, range(8), early), *promises(swarm)])
    assert both[3, eve].seeds == (SEED,) and both[3, eve].here, "only a post after the work draws it"


def test_a_leader_who_leaves_somebody_out_is_seen_in_the_records() -> None:
    swarm = trained()
    leader, victim, other = swarm.peers
    steps = [dataclasses.replace(step, contributors=(leader, other)) for step in posted(swarm).chain()[:5]]
    steps += [dataclasses.replace(step, leader=other) for step in posted(swarm).chain()[5:]]
    assert left_out(steps) == {victim: {leader: 5}}


def test_a_rollback_draws_no_contribution_that_was_released_for_deletion() -> None:
    swarm = trained()
    material = posted(swarm)
    auditor, steps = Auditor(load_task(spec(audit_rate=0.1)), DATA, material.spool.get), material.chain()
    for seed in range(5):
        posts = promises(swarm, seed=bytes([seed]))
        deleted = set(find(auditor, material, posts).undrawn)
        assert deleted
        for kept in range(len(steps)):
            assert not deleted & {
                key for key, each in material.shown(steps[:kept], posts).items() if each.needed(*key, 0.1)
            }


@pytest.mark.parametrize("taken_over", [False, True], ids=["first epoch", "after an earlier takeover"])
def test_withholding_certificates_blocks_the_pay_period(taken_over: bool) -> None:
    swarm = Swarm(spec(), DATA, identities(3))
    eve = swarm.peers[0]
    if taken_over:
        swarm.take_over(swarm.identities[0])
    swarm.train(8)
    log, entries = empty(swarm), swarm.entries[eve]
    add(log, swarm.posted(eve, [*entries[:5], *(forge(e, certificate=entries[0].certificate) for e in entries[5:])]))
    auditor = Auditor(load_task(swarm.job), DATA, log.spool.get)
    for reason in ("missing", "pending"):
        held = find(auditor, log, promises(swarm, (eve,))).held
        assert {held[step, eve][0] for step in range(5)} == {reason}
        add(log, swarm.segment(eve))


@pytest.mark.parametrize("takeover", [True, False], ids=["takeover", "fresh start"])
def test_voided_claims_do_not_block_the_pay_period(takeover: bool) -> None:
    members = identities(3)
    swarm, gone = Swarm(spec(), DATA, members), Swarm(spec(), DATA, members if takeover else members[:2])
    gone.train(6)
    swarm.train(4)
    if takeover:
        swarm.take_over(members[0])
    swarm.train(4)
    peer, log = swarm.peers[0], empty(swarm)
    for each in (gone, swarm):
        add(log, each.segment(peer))
    posts = promises(gone, (peer,)) + promises(swarm, (peer,))
    held = find(Auditor(load_task(swarm.job), DATA, log.spool.get), log, posts).held
    assert {held[step, peer][0] for step in range(8)} == {"pending"}

"""A view's majority takes no attested pay from a production trainer, and the trainer notices what else it takes."""

from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest

from hydra_node.collective.protocol import messages as msg
from hydra_node.training.data.sampler_state import MAX_LISTED, SamplerState
from hydra_node.training.journal import journal
from hydra_validator.audit import certified_log
from tests.support.validator.audit_rounds import DAY, Audits
from tests.support.validator.hostile_view import LOCAL_BATCH, HostileView
from tests.support.validator.training_round import Swarm, identities, program, samples

ATTESTED = 20


@pytest.fixture
def view(tmp_path: Path) -> Iterator[HostileView]:
    with HostileView(tmp_path, audit_rate=0.02, segment_steps=ATTESTED) as made:
        yield made


def with_attested_steps(view: HostileView, seed: int = 0) -> Audits:
    audits = view.audits(seed)
    view.post_journal(audits, 0, ATTESTED - 1)
    audits.update(time=200)
    audits.attest().settle()
    assert audits.document.steps == ATTESTED
    return audits


def attest_later(audits: Audits) -> Audits:
    audits.update(time=audits.facts.time + 200)
    return audits.attest()


def test_only_gradients_that_can_be_posted_count_as_credited(view: HostileView) -> None:
    view.work(2)
    view.request_gradient()
    view.certify(omitting=True)
    view.announce()
    view.journal.mark_missed(50)  # as after a snapshot from later in the log
    view.work()
    assert (view.workload.computed, view.journal.credited) == (4 * LOCAL_BATCH, 2 * LOCAL_BATCH)
    view.journal.mark_posted(journal.Posted(0, 0, b"", ""))
    view.journal.reset_if_restarted(b"another genesis")
    assert view.journal.credited == LOCAL_BATCH


def test_a_correct_post_does_not_let_a_trainer_work_on_after_one_from_a_private_branch(view: HostileView) -> None:
    start, audits = view.position, view.audits()
    view.work(2)
    view.position, view.attempt = start, 2 * view.attempt
    for _ in range(4):
        view.certify(omitting=True, with_vote=False)
    view.post_branch(audits, view.position)
    view.send(msg.Behind(height=100))
    view.serve_snapshot()
    view.work(2)
    view.post_journal(attest_later(audits), 0, 1)
    view.post_journal(audits, 4, 5)
    assert set(attest_later(audits).facts.attested) == {0} and audits.audit().ahead.steps == 6


def test_view_changes_cannot_inflate_a_document_beyond_the_limit(
    view: HostileView, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(journal, "MAX_SEGMENT", 80_000)
    monkeypatch.setattr(journal, "_VIEWS_BYTES", 20_000)
    view.work(ATTESTED)
    audits = with_attested_steps(view)
    for _ in range(12):
        view.change_view(note="x" * 8000)
        view.announce()
    view.work()
    view.post_journal(audits, ATTESTED)
    attest_later(audits).settle(40 * DAY)
    assert audits[view.victim].samples_paid >= (ATTESTED - 1) * LOCAL_BATCH


def test_large_records_are_split_over_documents_or_left_out(view: HostileView, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(journal, "MAX_ENTRY_BYTES", 7000)
    monkeypatch.setattr(journal, "_ENTRIES_BYTES", 14_000)
    for size in (4000, 4000, 4000, 8000):
        view.request_gradient()
        view.certify(note="x" * size)
        view.announce()
    assert view.journal.unposted(ATTESTED, ended=True) == [(0, 1), (2, 2)]
    assert view.journal.credited == 3 * LOCAL_BATCH


def test_view_changes_cannot_inflate_the_carryover(view: HostileView, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(certified_log, "MAX_LINEAGE_BYTES", 20_000)
    for _ in range(4):
        view.change_view(note="x" * 8000)
        view.announce()
        view.work()
    assert view.settle().document.steps == 2


def test_a_branch_that_only_trainers_accept_does_not_forfeit_attested_pay(view: HostileView) -> None:
    view.work(ATTESTED)
    fork = view.position
    view.certify(stranger="nobody")
    view.announce()
    view.work(ATTESTED - 1)
    view.position, view.attempt = fork, 2 * view.attempt
    for _ in range(ATTESTED):
        view.certify(with_vote=False, omitting=True)
    for seed in range(3):
        audits = with_attested_steps(view, seed)
        view.post_branch(audits, view.position, ATTESTED)
        view.post_journal(attest_later(audits), ATTESTED)
        audits.settle(40 * DAY)
        assert audits[view.victim].samples_paid == ATTESTED * LOCAL_BATCH


@pytest.mark.filterwarnings("ignore::RuntimeWarning")
def test_the_bits_of_a_nan_do_not_reach_the_state_digest() -> None:
    digests = set()
    for bits in (0x7FC00000, 0xFFC00000, 0x7FC00001):  # what ARM and x86 generate, and one with a payload
        state = Swarm(program(), samples(), identities(1)).state
        state.apply(np.full(len(state.parameters), bits, np.uint32).view(np.float32), state.sampler_state)
        digests.add(state.digest())
    assert len(digests) == 1


def test_fragmented_plans_do_not_grow_the_state() -> None:
    state = SamplerState()
    for _ in range(5):
        fragments = tuple((start, start + 1) for start in range(state.cursor + 1, state.cursor + 1024, 2))
        state = state.after({"leader": fragments}, (), 1024)
    assert len(state.retries) == len(state.skipped) == MAX_LISTED and not state.counted()

"""Auditors fetch only the files that they need, and a missing or false one costs only its author."""

from __future__ import annotations

import itertools
import random
import time
import zlib
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from hydra_node.collective.tensor.codec import CODECS
from hydra_node.collective.tensor.packing import VectorFormat
from hydra_node.storage.errors import ContentNotFoundError, TooLargeError
from hydra_node.storage.ipld.cid import Cid
from hydra_node.storage.ipld.unixfs import cid_of
from hydra_node.trainer.posting import JournalInfo, SegmentPoster
from hydra_node.training.journal.journal import Journal, read_segment
from hydra_validator.audit.downloads import Downloads
from hydra_validator.audit.evidence import REPORT_BITS, File, decode_report, encode_report
from hydra_validator.committee.judge import MAX_REPORT_BYTES
from tests.support.validator.audit_rounds import RATE, Audits
from tests.support.validator.training_round import Posted, files_of
from tests.unit.trainer.test_posting import FakeBackend
from tests.unit.validator.audit.test_replay import ANN, BEN, EVE, trained


class Store:
    """Content by CID, what was asked for, and what is kept."""

    def __init__(self) -> None:
        self.content: dict[Cid, bytes] = {}
        self.asked: list[Cid] = []
        self.trickled: set[Cid] = set()
        self.pinned: set[Cid] = set()

    def add(self, data: bytes) -> Cid:
        cid = cid_of(data)
        self.content[cid] = data
        return cid

    def cat(self, cid: Cid, max_bytes: int, *, timeout: float = 0, expired: Any = None) -> bytes:
        if expired:
            self.asked.append(cid)
        while cid in self.trickled and not expired():
            time.sleep(0.01)
        if cid not in self.content or cid in self.trickled:
            raise ContentNotFoundError(f"{cid} is nowhere")
        if len(self.content[cid]) > max_bytes:
            raise TooLargeError(f"{cid} is too large")
        return self.content[cid]

    def put_node(self, node: Any) -> None:
        self.pin(node["file"])

    def pin(self, cid: Cid) -> None:
        assert cid in self.content
        self.pinned.add(cid)


@pytest.fixture
def store() -> Store:
    return Store()


@pytest.fixture
def downloads(store: Any) -> Downloads:
    return Downloads(store, "tag", VectorFormat(1, CODECS["fp32"]), 1000, lambda *_: None)


async def test_a_shared_file_is_fetched_once_and_an_oversized_one_is_refused(
    store: Store, downloads: Downloads
) -> None:
    cid, large = store.add(bytes(8)), store.add(bytes(12))
    for peer in ("ann", "ben", "ben"):
        files = [File(peer, 0, str(cid), 8), File(peer, 0, str(large), 8), File(peer, 0, "no CID", 8)]
        assert await downloads.fetch(files) == files[:1]
    assert store.asked == [cid, large, large] and store.pinned == {cid}


async def test_a_local_error_is_raised_instead_of_counting_as_missing(store: Any, downloads: Downloads) -> None:
    files, store.pinned = [File("ann", 0, str(store.add(b"data")), 8)], None
    with pytest.raises(AttributeError):
        await downloads.fetch(files)
    store.pinned = set()
    assert await downloads.fetch(files) == files


async def test_a_trickling_trainer_delays_only_itself(
    store: Store, downloads: Downloads, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("hydra_validator.audit.downloads.STALL_SECONDS", 0)
    files = [File(peer, 0, str(store.add(peer.encode())), 100) for peer in ("eve", "ann")]
    store.trickled.add(cid_of(b"eve"))
    assert await downloads.fetch(files) == files[1:]


async def test_trickling_many_files_exhausts_a_time_budget(
    store: Store, downloads: Downloads, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = itertools.count(step=10)  # each file arrives within its own deadline
    monkeypatch.setattr("hydra_validator.audit.downloads.time", SimpleNamespace(monotonic=lambda: next(clock)))
    files = [File("eve", n, str(store.add(b"%d" % n)), 100) for n in range(30)]
    assert 2 < len(await downloads.fetch(files)) < 15
    assert await downloads.fetch([files[0]._replace(peer="honest")])
    await downloads.forget(lambda _: True)


def test_every_report_fits_and_malformed_ones_are_ignored() -> None:
    bits = random.Random(0).sample(range(REPORT_BITS), REPORT_BITS // 2)
    assert 0 < len(encode_report([])) < len(encode_report(bits)) <= MAX_REPORT_BYTES
    assert [decode_report(encode_report(each)) for each in ([], [0, 9])] == [0, 513]
    assert {decode_report(each) for each in (b"", b"junk", zlib.compress(bytes(10**6)))} == {None}


def test_report_bits_do_not_depend_on_which_documents_a_voter_has() -> None:
    swarm = trained()
    audits = Audits.of(swarm).post_all(swarm)
    audits.audit()
    everything = audits.asked
    audits.hidden.add(audits.facts.posts[0].cid)
    audits.audit()
    assert audits.asked.items() < everything.items() and len(set(everything.values())) == len(everything) == 9


def test_spam_by_sybils_and_members_displaces_no_honest_post(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("hydra_validator.audit.evidence.REPORT_BITS", 100)
    swarm = trained()
    audits = Audits.of(swarm).post_all(swarm, but=EVE)
    posts = audits.facts.posts
    spam = [replace(posts[0], peer=p, index=n, cid="dead") for p in (*map(str, range(50)), EVE) for n in range(50)]
    audits.update(posts=(*spam, *posts))
    assert audits.settle().total == 64 * RATE and max(audits.asked.values()) < 100


def test_documents_beyond_the_budget_wait_for_the_next_round(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("hydra_validator.audit.evidence.DOCUMENT_BUDGET", 100)
    swarm = trained()
    audits = Audits.of(swarm).post_all(swarm, 0, 3).post_all(swarm, 4)
    assert [audits.settle().total for _ in range(2)] == [48 * RATE, 96 * RATE]


def test_only_drawn_contributions_are_fetched(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("hydra_node.training.journal.journal.FILE_BYTES", 1)
    swarm = trained()
    audits = Audits.of(swarm, audit_rate=0.1).post_all(swarm)
    audits.audit()
    assert 12 <= len(set(audits.files) - {file.cid for file in audits.asked}) <= 21


def test_missing_results_stop_the_replay_until_they_arrive() -> None:
    swarm = trained()
    audits = Audits.of(swarm)
    audits.post(swarm.segment(ANN), hide="results")
    assert audits.settle().total == audits.document.steps == 0
    audits.hidden.clear()
    assert audits.settle().total == 32 * RATE


def test_a_file_with_other_vectors_counts_as_missing() -> None:
    swarm = trained()
    audits = Audits.of(swarm).post_all(swarm, but=EVE)
    audits.post(Posted(swarm.segment(EVE).document, swarm.segment(ANN).files))
    assert not audits.settle().penalties and audits[EVE].unpaid == {"missing": 32}


def test_a_hidden_document_blocks_a_repost_from_getting_new_draws() -> None:
    swarm = trained()
    audits = Audits.of(swarm)
    audits.post(swarm.segment(EVE, 0, 3), hide="document")
    audits.post_all(swarm).settle()
    assert audits[EVE].unpaid == {"missing": 32}


def test_nobody_posts_in_the_name_of_another() -> None:
    swarm = trained()
    audits = Audits.of(swarm)
    audits.post(swarm.segment(ANN), author=EVE)
    assert audits.audit().found.steps == 0


@pytest.mark.parametrize(
    ("journaled", "forged"),
    [((), False), ((0, 1, 2), False), ((0, 1, 2, 6, 7), False), ((0, 1, 2), True)],
    ids=["nothing else to post", "back after the end", "back by state transfer", "forged"],
)
async def test_a_contribution_sent_just_before_a_kill_is_claimed_and_always_audited(
    tmp_path: Path, journaled: tuple[int, ...], forged: bool
) -> None:
    swarm = trained(spoil=lambda step, peer, vector: -vector if forged and (step, peer) == (3, BEN) else vector)
    audits, entries, backend = Audits.of(swarm, audit_rate=0.01), swarm.entries[BEN], FakeBackend()
    audits.post_all(swarm, but=BEN).settle()
    with Journal(tmp_path / "journal") as journal:
        for step in journaled:
            journal.append(entries[step])
        for vector in (entries[0].contribution, entries[3].contribution, b""):  # only one is in the record
            journal.unconfirmed.save(3, entries[3].pre_digest, vector)
        await SegmentPoster(backend, backend, journal, JournalInfo.of(7, BEN, swarm.job), lambda *_: None).finish("")
    audits.files |= backend.stored
    for _, _, digest, cid in backend.posts:
        document = read_segment(backend.stored[cid], digest)
        audits.post(Posted(document, files_of(entries[each.step] for each in document.entries if each.sent)))
    assert bool(audits.settle().penalties) == forged
    assert audits[BEN].samples_paid == (0 if forged else 4 + 4 * len(journaled))

"""Auditors fetch no more files than they need, and one that is missing or false costs only its author."""

from __future__ import annotations

import hashlib
import itertools
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from hydra_node.chain.bindings.structs import TrainingTerms
from hydra_node.chain.events.logs import Event
from hydra_node.jobs.job import Job
from hydra_node.storage.errors import ContentNotFoundError, TooLargeError
from hydra_node.storage.ipld.cid import Cid
from hydra_node.storage.ipld.unixfs import cid_of
from hydra_node.trainer.posting import JournalInfo, SegmentPoster
from hydra_node.training.config.spec import parameter_count
from hydra_node.training.journal.journal import FILE_BYTES, Journal, read_segment
from hydra_node.training.tasks.registry import load_task
from hydra_validator.audit.downloads import Downloads, File
from hydra_validator.audit.evidence import Evidence
from hydra_validator.audit.spool import Spool
from tests.support.validator.training_round import SWARM, Posted, Swarm, identities, samples, spec
from tests.unit.trainer.test_posting import FakeBackend

DATA = samples()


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


class Audit:
    """One auditor of a small job, and the trainers' posts."""

    def __init__(self, rate: float = 1.0, **options: Any) -> None:
        self.swarm = Swarm(spec(audit_rate=rate), DATA, identities(3), **options)
        self.swarm.train(8)
        self.store = Store()
        self.told: list[tuple[str, str]] = []
        self.posts: list[Event] = []
        job = Job(7, load_task(self.swarm.job), TrainingTerms(1, 1, 1, 1, 8, 4, 5), DATA, DATA)
        spool = Spool(parameter_count(self.swarm.job))
        store: Any = self.store

        def report(kind: str, text: str, _fields: object) -> None:
            self.told.append((kind, text))

        self.evidence = Evidence(
            job, SWARM, Downloads(store, spool, "tag", lambda _: 0.2, report), report, seed=seed_of
        )

    def post(self, posted: Posted, *, wallet: str = "") -> None:
        document = msgspec.msgpack.encode(posted.document, order="deterministic")
        args = {
            "trainer": wallet or wallet_of(posted.document.peer),
            "firstStep": posted.document.first,
            "lastStep": posted.document.last,
            "cid": str(self.store.add(document)),
            "digest": hashlib.sha256(document).digest(),
        }
        self.posts.append(Event("TrainingRegistry", "RecordPosted", args, 1, b"h" * 32, b"", 0, len(self.posts), 1))

    def upload(self, posted: Posted) -> None:
        self.store.add(posted.files.results)
        self.store.add(posted.files.contributions)

    async def fetch(self) -> int:
        peers = {peer: wallet_of(peer) for peer in self.swarm.peers}
        self.evidence.downloads.retry_offline()
        await self.evidence.fetch(self.posts, peers)
        return len((await self.evidence.judge()).missing)

    async def counts(self) -> dict[str, int]:
        return (await self.evidence.judge()).replay.counts()


def seed_of(post: Event) -> bytes:
    return bytes([post.log_index])


def wallet_of(peer: str) -> str:
    return "0x" + hashlib.sha256(peer.encode()).hexdigest()[:40]


async def test_results_that_all_share_are_fetched_once_and_everything_used_is_kept() -> None:
    audit = Audit()
    for peer in audit.swarm.peers:
        posted = audit.swarm.segment(peer)
        audit.upload(posted)
        audit.post(posted)
    assert await audit.fetch() == 0
    assert await audit.counts() == {"verified": 24}
    results = cid_of(audit.swarm.segment(audit.swarm.peers[0]).files.results)
    assert audit.store.asked.count(results) == 1
    assert audit.store.pinned == set(audit.store.content)
    asked = len(audit.store.asked)
    assert await audit.fetch() == 0
    assert len(audit.store.asked) == asked, "what is here is not asked for again"


async def test_results_of_one_who_missed_steps_are_not_needed_when_another_has_them_all() -> None:
    audit = Audit()
    first, second, _ = audit.swarm.peers
    whole = audit.swarm.segment(first)
    part = audit.swarm.posted(second, audit.swarm.entries[second][3:])
    for posted in (whole, part):
        audit.upload(posted)
        audit.post(posted)
    assert await audit.fetch() == 0
    assert cid_of(part.files.results) not in audit.store.asked
    assert await audit.counts() == {"verified": 8 + 5, "unavailable": 3 + 8}


async def test_results_that_are_false_or_nowhere_are_replaced_by_anothers() -> None:
    audit = Audit()
    first, second, third = audit.swarm.peers
    true = audit.swarm.segment(third)
    false = [msgspec.structs.replace(e, result=bytes(len(e.result))) for e in audit.swarm.entries[first]]
    nowhere = [msgspec.structs.replace(e, result=b"\1" * len(e.result)) for e in audit.swarm.entries[second]]
    for posted in (audit.swarm.posted(first, false), audit.swarm.posted(second, nowhere), true):
        audit.upload(posted)
        audit.post(posted)
    del audit.store.content[cid_of(b"".join(e.result for e in nowhere))]
    assert await audit.fetch() == 0
    assert {kind for kind, _ in audit.told} == {"file_refused", "file_missing"}
    assert await audit.counts() == {"verified": 24}, "what they contributed is theirs all the same"


async def test_results_that_nobody_has_are_missed_until_they_come() -> None:
    audit = Audit()
    posted = audit.swarm.segment(audit.swarm.peers[0])
    audit.store.add(posted.files.contributions)
    audit.post(posted)
    assert await audit.fetch() == 1
    assert (await audit.evidence.judge()).replay.steps == 0
    audit.store.add(posted.files.results)
    assert await audit.fetch() == 0
    assert (await audit.evidence.judge()).replay.steps == 8


async def test_contributions_that_are_nowhere_are_unavailable_until_they_come() -> None:
    audit = Audit()
    late = audit.swarm.peers[0]
    for peer in audit.swarm.peers:
        posted = audit.swarm.segment(peer)
        audit.post(posted)
        audit.store.add(posted.files.results)
        if peer != late:
            audit.store.add(posted.files.contributions)
    assert await audit.fetch() == 8
    assert await audit.counts() == {"verified": 16, "withheld": 8}
    audit.store.add(audit.swarm.segment(late).files.contributions)
    assert await audit.fetch() == 0
    assert await audit.counts() == {"verified": 24}


async def test_a_file_larger_than_its_steps_is_refused_for_good() -> None:
    audit = Audit()
    first, second, _ = audit.swarm.peers
    posted = audit.swarm.segment(first)
    cid = str(audit.store.add(posted.files.results + bytes(FILE_BYTES)))
    audit.post(Posted(msgspec.structs.replace(posted.document, results=(cid,)), posted.files))
    audit.upload(audit.swarm.segment(second))
    audit.post(audit.swarm.segment(second))
    audit.store.add(posted.files.contributions)
    assert await audit.fetch() == 0
    assert await audit.counts() == {"unavailable": 8, "verified": 16}
    assert Cid.parse(cid) not in audit.store.pinned


async def test_a_contribution_that_is_not_the_recorded_one_is_asked_for_once() -> None:
    audit = Audit()
    liar = audit.swarm.peers[0]
    for peer in audit.swarm.peers:
        posted = audit.swarm.segment(peer)
        audit.upload(posted)
        if peer == liar:
            cid = str(audit.store.add(bytes(len(posted.files.contributions))))
            posted = Posted(msgspec.structs.replace(posted.document, contributions=(cid,)), posted.files)
        audit.post(posted)
    assert await audit.fetch() == 8
    assert await audit.counts() == {"verified": 16, "withheld": 8}
    asked = len(audit.store.asked)
    assert await audit.fetch() == 8
    assert len(audit.store.asked) == asked


async def test_only_drawn_contributions_are_fetched_and_the_others_may_be_deleted(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("hydra_node.training.journal.journal.FILE_BYTES", 1)
    audit, files = Audit(rate=0.1), {}
    for peer, entries in audit.swarm.entries.items():
        files |= {(entry.step, peer): audit.store.add(bytes(entry.contribution)) for entry in entries}
        results = tuple(str(audit.store.add(bytes(entry.result))) for entry in entries)
        sent, posted = tuple(str(files[step, peer]) for step in range(8)), audit.swarm.segment(peer)
        audit.post(Posted(msgspec.structs.replace(posted.document, results=results, contributions=sent), posted.files))
    assert await audit.fetch() == 0
    undrawn = set((await audit.evidence.judge()).undrawn)
    unfetched = {key for key, cid in files.items() if cid not in audit.store.asked}
    assert 12 <= len(unfetched) <= 21
    assert undrawn <= unfetched and 2 * len(undrawn) >= len(unfetched), "the rest could be drawn after a rollback"


async def test_a_trickling_trainer_delays_only_its_own_pay(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("hydra_validator.audit.downloads.STALL_SECONDS", 0)
    audit = Audit()
    for peer in audit.swarm.peers:
        audit.upload(posted := audit.swarm.segment(peer))
        audit.post(posted)
    audit.store.trickled.add(cid_of(posted.files.contributions))
    async with audit.evidence.downloads:
        assert await audit.fetch() == 8
        found = await audit.evidence.judge()
    assert {who for _, who in found.held} == found.awaited == {peer} and not found.offences


async def test_a_hidden_document_blocks_a_repost_from_getting_new_draws() -> None:
    audit = Audit()
    eve = audit.swarm.peers[0]
    audit.post(audit.swarm.segment(eve, 0, 3))
    audit.store.content.clear()
    audit.upload(audit.swarm.segment(eve))
    audit.post(audit.swarm.segment(eve))
    while await audit.fetch() > 1:
        pass  # the vectors of a trainer that failed to deliver arrive in the background
    held = (await audit.evidence.judge()).held
    assert {held[step, eve][0] for step in range(8)} == {"missing"}


async def test_nobody_posts_in_the_name_of_another() -> None:
    audit = Audit()
    posted = audit.swarm.segment(audit.swarm.peers[0])
    audit.upload(posted)
    audit.post(posted, wallet=wallet_of(audit.swarm.peers[1]))
    assert await audit.fetch() == 0
    assert [kind for kind, _ in audit.told] == ["segment_refused"]
    assert (await audit.evidence.judge()).replay.steps == 0


@pytest.mark.parametrize("misled", [False, True])
async def test_a_trainer_that_was_given_a_false_state_is_not_slashed_and_gains_nothing(misled: bool) -> None:
    victim = str(identities(3)[1].peer_id)
    audit = Audit(spoil=lambda step, peer, vector: -vector if (step, peer) == (5, victim) else vector)
    entries = audit.swarm.entries[victim]
    if misled:
        entries[5] = msgspec.structs.replace(entries[5], pre_digest=bytes(32))
    for peer in audit.swarm.peers:
        audit.upload(posted := audit.swarm.segment(peer))
        audit.post(posted)
    await audit.fetch()
    found = await audit.evidence.judge()
    assert set(found.offences) == (set() if misled else {victim})
    assert found.held == {(step, victim): ("diverged", 4) for step in range(8) if misled}
    assert not found.awaited


@pytest.mark.parametrize(
    ("journaled", "forged"),
    [((), False), ((0, 1, 2), False), ((0, 1, 2, 6, 7), False), ((0, 1, 2), True)],
    ids=["nothing else to post", "back after the end", "back by state transfer", "forged"],
)
async def test_a_contribution_sent_just_before_a_kill_is_claimed_and_always_audited(
    tmp_path: Path, journaled: tuple[int, ...], forged: bool
) -> None:
    killed, backend = str(identities(3)[1].peer_id), FakeBackend()
    audit = Audit(0.01, spoil=lambda step, peer, vector: -vector if forged and (step, peer) == (3, killed) else vector)
    entries = audit.swarm.entries[killed]
    with Journal(tmp_path / "journal") as journal:
        for step in journaled:
            journal.append(entries[step])
        for vector in (entries[0].contribution, entries[3].contribution, b""):  # only one is in the record
            journal.unconfirmed.save(3, entries[3].pre_digest, vector)
    with Journal(tmp_path / "journal") as journal:
        await SegmentPoster(backend, backend, journal, JournalInfo(7, killed, 8, 4), lambda *_: None).finish("")
        assert not journal.unconfirmed.up_to(8)
    for peer in sorted(set(audit.swarm.peers) - {killed}):
        audit.upload(posted := audit.swarm.segment(peer))
        audit.post(posted)
    for data in backend.stored.values():
        audit.store.add(data)
    for _, _, digest, cid in backend.posts:
        audit.post(Posted(read_segment(backend.stored[cid], digest), posted.files))
    assert await audit.fetch() == 0
    found = await audit.evidence.judge()
    assert found.replay.judgements[3, killed].verdict == ("contradicted" if forged else "verified")
    assert found.held[3, killed][0] == "pending"


@pytest.mark.parametrize("hidden", [False, True], ids=["served", "revealed newest first"])
async def test_junk_posts_are_stored_only_up_to_a_budget(monkeypatch: pytest.MonkeyPatch, hidden: bool) -> None:
    monkeypatch.setattr("hydra_validator.audit.evidence._VIEWS_BYTES", 100)
    audit = Audit()
    eve, honest, _ = audit.swarm.peers
    junk = audit.swarm.posted(eve, [], 0, 0)
    for number in range(30):
        audit.post(Posted(msgspec.structs.replace(junk.document, checkpoint=f"{number:50000}"), junk.files))
    content = dict(audit.store.content)
    if hidden:
        audit.store.content.clear()
    for step in range(8):  # far more than the initial budget
        audit.upload(posted := audit.swarm.segment(honest, step, step))
        audit.post(posted)
    async with audit.evidence.downloads:
        for data in reversed(content.values()):
            audit.store.add(data)
            await audit.fetch()
    assert len(audit.store.pinned & content.keys()) <= 3
    assert (await audit.counts())["verified"] == 8


async def test_trickling_many_files_exhausts_a_time_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    audit, clock = Audit(), itertools.count(step=10)  # each file arrives within its own deadline
    monkeypatch.setattr("hydra_validator.audit.downloads.time", SimpleNamespace(monotonic=lambda: next(clock)))
    files = [File("eve", str(audit.store.add(b"%d" % n)), 100, vectors=False) for n in range(30)]
    async with audit.evidence.downloads as downloads:
        waited = [await downloads.fetch(file) for file in files]
        assert 2 < waited.count(True) < 15
        assert await downloads.fetch(files[0]._replace(trainer="honest"))

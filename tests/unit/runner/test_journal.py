"""A journal returns to the certified head from a bounded number of files, and peers can download it."""

import asyncio
import contextlib
import os
import threading
from collections.abc import AsyncIterator
from pathlib import Path
from unittest.mock import MagicMock

import numpy as np
import pytest

from hydra_node.allreduce.core.commit_proof import CommitProof
from hydra_node.allreduce.core.log import Entry
from hydra_node.allreduce.core.record import genesis
from hydra_node.allreduce.tensor.vectors import raw
from hydra_node.compute.engine.program import Program
from hydra_node.compute.engine.state import TrainState
from hydra_node.p2p.host import Host
from hydra_node.p2p.tasks import race
from hydra_node.protocol.jobs.segments import InvalidStepError
from hydra_node.runner.journal import (
    MAX_PARALLEL,
    Journal,
    JournalStatus,
    PeerJournals,
    UnavailableError,
    serve_journal,
    state_file,
    step_file,
)
from tests.support.allreduce.records import bare_record
from tests.support.training.programs import digits_program

SEGMENT = 3
PROTOCOL = "journal/test"
GENESIS = Entry(genesis(b"", ("a",), (1,), 0), CommitProof(b"", 0, 0, 0, {}))


@pytest.fixture(scope="module")
def program() -> Program:
    return digits_program(steps=100)


def advance(journal: Journal, program: Program, state: TrainState, head_step: int, branch: int = 0) -> bytes:
    """Apply and journal one step with a random result, and return the digest of the state after it."""
    result = np.random.default_rng((state.step, branch)).normal(size=program.spec.parameters).astype(np.float32)
    record = bare_record(step=state.step, size=len(result))
    journal.add_step(1, [GENESIS], Entry(record, CommitProof(b"", 1, 1, 0, {}), raw(result)))
    state.apply(result, state.sampler_state)
    journal.checkpoint(state, head_step, SEGMENT)
    return state.digest()


def fill(journal: Journal, program: Program, steps: int, branch: int = 0) -> dict[int, bytes]:
    state = TrainState.initial(program)
    return {step + 1: advance(journal, program, state, max(0, step - SEGMENT), branch) for step in range(steps)}


@pytest.mark.parametrize("lag", [0, 1, SEGMENT, 2 * SEGMENT - 1])
def test_the_head_stays_within_reach_and_the_journal_does_not_grow(tmp_path: Path, program: Program, lag: int) -> None:
    journal, state, digests = Journal(tmp_path), TrainState.initial(program), {0: b""}
    for step in range(40):
        head_step = max(0, step - lag)
        digests[step + 1] = advance(journal, program, state, head_step)
        rebuilt = journal.rebuild(program, head_step, digests[head_step])
        assert rebuilt is not None and rebuilt.step == head_step
        assert len(journal.states()) <= 2
        assert len(list(tmp_path.glob("step-*"))) <= 4 * SEGMENT + 1


@pytest.mark.parametrize("damage", [b"", b"junk", None])
def test_a_damaged_or_missing_file_yields_no_state(tmp_path: Path, program: Program, damage: bytes | None) -> None:
    journal = Journal(tmp_path)
    digests = fill(journal, program, 8)
    for name in (step_file(7), state_file(journal.states()[-1])):
        intact = (tmp_path / name).read_bytes()
        (tmp_path / name).unlink()
        if damage is not None:
            (tmp_path / name).write_bytes(damage)
        rebuilt = journal.rebuild(program, 8, digests[8])
        assert rebuilt is None or rebuilt.digest() == digests[8]
        (tmp_path / name).write_bytes(intact)
    assert journal.rebuild(program, 8, digests[7]) is None


def test_a_new_branch_replaces_the_abandoned_one_and_the_remains_of_a_crash(tmp_path: Path, program: Program) -> None:
    digests = fill(Journal(tmp_path), program, 7)
    (tmp_path / ".state-9.0a1b2c3d").write_bytes(b"torn")
    os.utime(tmp_path / ".state-9.0a1b2c3d", (0, 0))
    journal = Journal(tmp_path)
    state = journal.rebuild(program, 4, digests[4])
    for step in range(4, 12):
        digests[step + 1] = advance(journal, program, state, step, branch=1)
        assert journal.rebuild(program, step, digests[step]) is not None
    assert not list(tmp_path.glob(".*"))


@contextlib.asynccontextmanager
async def network(folder: Path, program: Program, *journals: Journal) -> AsyncIterator[tuple[PeerJournals, list[str]]]:
    """Serve each journal from its own peer, and yield a client that knows their statuses."""
    async with contextlib.AsyncExitStack() as stack:
        client = await stack.enter_async_context(Host.start(folder / "client"))
        sources, peers = PeerJournals(client, PROTOCOL, program.spec), list[str]()
        for number, journal in enumerate(journals):
            host = await stack.enter_async_context(Host.start(folder / f"peer-{number}"))
            stack.enter_context(serve_journal(host, PROTOCOL, journal, lambda: JournalStatus(steps=8), lambda _: True))
            await client.node.connect(host.address)
            await sources.poll(host.peer_id)
            peers.append(host.peer_id)
        yield sources, peers


async def test_the_latest_milestones_outlive_the_steps_that_led_to_them(tmp_path: Path, monkeypatch) -> None:
    program = digits_program(steps=20, validation_split=0.1)
    monkeypatch.setattr("hydra_node.runner.journal.kept_milestones", lambda _: 3)
    journal, state, digests = Journal(tmp_path / "journal"), TrainState.initial(program), {}
    for step in range(1, 16):
        digests[step] = advance(journal, program, state, step)
        journal.add_milestone(state, program.spec)
    assert journal.milestones() == [10, 12, 14] and journal.rebuild(program, 10, digests[10]) is None
    async with network(tmp_path, program, journal) as (sources, _):
        assert await sources.download_state(program, 10, digests[10], Journal(tmp_path / "own" / "journal"))

    state.step = 12
    advance(journal, program, state, 12, branch=1)  # a restart replaces the later steps
    assert journal.milestones() == [10, 12]


async def test_a_state_is_downloaded_despite_peers_that_lie(
    tmp_path: Path, program: Program, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("hydra_node.runner.journal.RANGE_BYTES", 10_000)  # so that each file takes several requests
    honest, rival, empty, own = (Journal(tmp_path / name / "journal") for name in ("honest", "rival", "empty", "own"))
    digests = await asyncio.to_thread(fill, honest, program, 8)
    await asyncio.to_thread(fill, rival, program, 8, 1)
    async with network(tmp_path, program, rival, empty, honest) as (sources, _):
        state = await sources.download_state(program, 8, digests[8], own)
    assert state is not None and state.digest() == digests[8]
    assert own.rebuild(program, 8, digests[8]) is not None


async def test_a_stranger_cannot_make_the_event_loop_list_the_journal(tmp_path: Path, program: Program) -> None:
    threads = []

    class WatchedJournal(Journal):
        def states(self) -> list[int]:
            threads.append(threading.current_thread())
            return super().states()

    async with network(tmp_path, program, WatchedJournal(tmp_path / "journal")):
        assert threads
        assert threading.current_thread() not in threads


async def test_only_journal_files_of_bounded_size_are_read(tmp_path: Path, program: Program) -> None:
    journal = Journal(tmp_path / "job" / "journal")
    await asyncio.to_thread(fill, journal, program, 1)
    (tmp_path / "job" / "secret").write_text("key")
    async with network(tmp_path, program, journal) as (sources, (peer,)):
        assert await sources.read(peer, step_file(0), 1 << 20) == (journal.folder / step_file(0)).read_bytes()
        for name, limit in (("../secret", 1 << 20), (step_file(0), 100)):
            with pytest.raises(UnavailableError):
                await sources.read(peer, name, limit)


async def test_sources_that_stall_or_lie_delay_a_slow_honest_one_but_never_replace_it(
    program: Program, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("hydra_node.runner.journal.POLL_SECONDS", 0.001)
    sources = PeerJournals(MagicMock(), PROTOCOL, program.spec)
    stallers = [f"staller-{number}" for number in range(2 * MAX_PARALLEL)]
    sources.statuses = dict.fromkeys(stallers, JournalStatus())
    asked, lied = [], asyncio.Event()

    async def fetch(peer: str) -> str:
        asked.append(peer)
        if len(asked) == len(stallers):  # at the tip of the log, liars claim a step before anybody has it
            sources.statuses["honest"] = JournalStatus()
        if peer == "honest":
            sources.statuses["liar"] = JournalStatus()
            await lied.wait()
        elif peer != "liar":
            await asyncio.Event().wait()
        return peer

    async def accepted() -> str:
        async with contextlib.aclosing(sources.offers(lambda _: True, fetch, patience=0)) as offers:
            async for offer in offers:
                if offer == "honest":
                    return offer
                lied.set()
        return ""

    assert await accepted() == "honest"
    asked.clear()
    assert await accepted() == "honest" and asked[0] == "honest"


async def test_a_fetch_ends_when_it_is_no_longer_wanted(program: Program) -> None:
    sources = PeerJournals(MagicMock(), PROTOCOL, program.spec)
    sources.statuses = {"staller": JournalStatus()}
    wanted = iter([True, False])
    offers = sources.offers(lambda _: True, lambda _: asyncio.Event().wait(), 60, lambda: next(wanted))
    assert [offer async for offer in offers] == []


@pytest.mark.parametrize("view", [2, 4096, 2**60])
async def test_a_step_cannot_make_a_validator_fetch_many_or_large_views(
    tmp_path: Path, program: Program, view: int
) -> None:
    journal = Journal(tmp_path / "job" / "journal")
    bait = Entry(bare_record(step=0, view=view, size=8), CommitProof(b"", 1, 1, 0, {}), raw(np.zeros(8, np.float32)))
    journal.add_step(1, [bait, bait], bait)
    async with network(tmp_path, program, journal) as (sources, (peer,)):
        with pytest.raises(InvalidStepError):
            await sources.read_step(peer, 1, 0, 0)


async def test_a_peer_without_a_recent_checkpoint_is_not_asked_for_every_step(tmp_path: Path, program: Program) -> None:
    async with network(tmp_path, program, Journal(tmp_path / "job" / "journal")) as (sources, (peer,)):
        sources.statuses[peer] = JournalStatus(steps=10**8)
        assert await sources.download_state(program, 10**8, b"", Journal(tmp_path / "own" / "journal")) is None


async def test_nothing_is_fetched_from_an_applicant_until_it_has_a_seat(
    program: Program, monkeypatch: pytest.MonkeyPatch
) -> None:
    sources = PeerJournals(MagicMock(), PROTOCOL, program.spec)
    polled = asyncio.Event()

    async def poll(peer: str) -> None:
        sources.statuses[peer] = JournalStatus(steps=1)
        polled.set()

    async def fetch(peer: str) -> str:
        return peer

    monkeypatch.setattr(sources, "poll", poll)
    for seated in ({"trainer"}, {"trainer", "applicant"}):
        polled.clear()
        await race(sources.watch(seated.copy, lambda: ["applicant"]), polled.wait())
        assert set(sources.statuses) == {"trainer", "applicant"}
        assert {peer async for peer in sources.step_offers(lambda _: True, fetch)} == seated

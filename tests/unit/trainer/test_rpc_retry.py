"""A chain that is away for a while costs a trainer neither its pay nor those who need its work."""

from __future__ import annotations

import asyncio
import selectors
from collections.abc import Iterable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from hydra_node.chain.enums import State
from hydra_node.chain.events.logs import Event
from hydra_node.chain.events.store import EventStore
from hydra_node.chain.rpc.client import RpcUnavailableError
from hydra_node.storage.ipld.cid import Cid
from hydra_node.storage.ipld.unixfs import cid_of
from hydra_node.trainer.agent import Trainer, TrainerOptions
from hydra_node.trainer.posting import Account, Reporter, SegmentPoster
from hydra_node.training.journal.journal import Journal, JournalEntry

AWAY_SECONDS = 600.0
SPEED = 500


class Hurried(selectors.DefaultSelector):
    """Waits a short time in place of a long one."""

    def select(self, timeout: float | None = None) -> Any:
        return super().select(timeout and timeout / SPEED)


class HurriedLoop(asyncio.SelectorEventLoop):
    """Its clock runs `SPEED` times as fast as that on the wall."""

    def __init__(self) -> None:
        super().__init__(Hurried())

    def time(self) -> float:
        return super().time() * SPEED


class Chain:
    """Answers from a moment on, on the clock of the loop that it was made in."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._back_at = self._loop.time() + AWAY_SECONDS
        self.posts: list[tuple[int, int]] = []

    def answer(self) -> None:
        if self._loop.time() < self._back_at:
            raise RpcUnavailableError("no endpoint answered")

    def post_record(self, _job_id: int, first: int, last: int, *_: Any, **__: Any) -> None:
        self.answer()
        self.posts.append((first, last))


class History(EventStore):
    """Holds the settlement of every job."""

    def __init__(self, chain: Chain) -> None:
        self._chain = chain
        self._read = False

    def refresh(self) -> None:
        self._chain.answer()
        self._read = True

    def find(self, name: str, contract: str = "", *, final: bool = False, **args: Any) -> list[Event]:
        settled = Event("JobEscrow", name, {**args, "state": State.CHALLENGE}, 1, bytes(32), bytes(32), 0, 0, 0)
        return [settled] if self._read else []


def stored(data: bytes | Iterable[bytes]) -> Cid:
    """What a store says of a file that it is given as a whole or in pieces."""
    return cid_of(data if isinstance(data, bytes) else b"".join(data))


def report_to(told: list[tuple[str, str]]) -> Reporter:
    return lambda kind, text, _facts: told.append((kind, text))


def make_trainer(folder: Path, told: list[tuple[str, str]], history: History) -> Trainer:
    nobody: Any = SimpleNamespace(history=history, deployment=SimpleNamespace(address=lambda _name: "0x"))
    options = TrainerOptions(folder, claim=False)
    return Trainer(nobody, nobody, options, report_to(told))


def test_the_last_steps_are_posted_when_the_chain_is_back(tmp_path: Path) -> None:
    told: list[tuple[str, str]] = []

    async def post() -> list[tuple[int, int]]:
        chain = Chain()
        client: Any = SimpleNamespace(training=chain, add=stored)
        with Journal(tmp_path / "journal") as journal:
            journal.append(JournalEntry(0, b"record", b"", b"", b"result", bytes(32), bytes(32)))
            poster = SegmentPoster(client, client, journal, Account(7, "12D3", 1, 4), report_to(told))
            await poster.finish("bafymodel")
        return chain.posts

    with asyncio.Runner(loop_factory=HurriedLoop) as runner:
        assert runner.run(post()) == [(0, 0)]
    assert {kind for kind, _ in told} == {"post_delayed", "record_posted"}
    assert "no endpoint answered" in told[0][1]


def test_who_waits_for_the_settlement_goes_on_serving_its_work(tmp_path: Path) -> None:
    told: list[tuple[str, str]] = []

    async def wait() -> int:
        return await make_trainer(tmp_path, told, History(Chain()))._settlement(7)

    with asyncio.Runner(loop_factory=HurriedLoop) as runner:
        assert runner.run(wait()) == 0
    assert {kind for kind, _ in told} == {"awaiting_settlement", "chain_unavailable"}

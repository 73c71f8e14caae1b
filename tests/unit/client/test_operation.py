"""Asynchronous work can be waited for, watched and canceled from any thread, with or without an event loop."""

import asyncio
import signal
import threading
from concurrent.futures import CancelledError
from unittest.mock import MagicMock

import pytest

from hydra_node import Client, Config, HydraError, JobRequest, ReadOptions, TrainingOptions
from hydra_node.chain.amounts import HYDRA_TOKEN
from hydra_node.events import Listener, Note, Notice, Progress, Topic
from hydra_node.session.operation import Operation


def ignore(_event: object) -> None:
    pass


async def two_notes(report: Listener) -> int:
    report(Note("one"))
    report(Note("two"))
    return 3


def endless(cleaned: list[str], started: threading.Event):
    async def work(_report: Listener) -> None:
        try:
            started.set()
            await asyncio.Event().wait()
        finally:
            await asyncio.to_thread(cleaned.append, "cleaned")

    return work


async def test_waiting_works_in_a_running_loop() -> None:
    assert Operation.start(two_notes, ignore).wait() == 3


def test_a_late_watcher_sees_every_event_and_then_the_error() -> None:
    async def fail(report: Listener) -> None:
        await two_notes(report)
        raise HydraError("failed")

    heard, seen = [], []
    operation = Operation.start(fail, heard.append)
    with pytest.raises(HydraError):
        operation.wait()
    with pytest.raises(HydraError):
        seen.extend(operation.watch())
    assert seen == heard == [Note("one"), Note("two")]


def test_a_timeout_leaves_the_work_running_and_a_cancellation_waits_for_its_cleanup() -> None:
    cleaned, started = [], threading.Event()
    with Operation.start(endless(cleaned, started), ignore) as operation:
        started.wait()
        with pytest.raises(TimeoutError):
            operation.wait(0.01)
        assert not operation.is_done
    assert cleaned
    with pytest.raises(CancelledError):
        operation.wait()


def test_ctrl_c_cancels_what_is_waited_for(monkeypatch: pytest.MonkeyPatch) -> None:
    cleaned, started = [], threading.Event()
    operation = Operation.start(endless(cleaned, started), ignore)
    started.wait()

    def interrupt_once(_timeout: float) -> None:
        monkeypatch.undo()
        signal.default_int_handler(signal.SIGINT, None)

    monkeypatch.setattr(operation._changed, "wait", interrupt_once)
    with pytest.raises(KeyboardInterrupt):
        operation.wait()
    assert cleaned


def test_a_listener_can_cancel_its_own_operation() -> None:
    known = threading.Event()

    async def work(report: Listener) -> None:
        await asyncio.to_thread(known.wait)
        report(Note("enough"))
        await asyncio.Event().wait()

    operation = Operation.start(work, lambda _event: operation.cancel())
    known.set()
    with pytest.raises(CancelledError):
        operation.wait(10)


def test_an_event_prints_safely_and_has_one_json_form() -> None:
    assert str(Note("\x1b[2J")) == r"\x1b[2J"
    assert (
        Progress("half", 5, job=2).to_json()
        == '{"event": "progress", "message": "half", "steps": 5, "loss": null, "job": 2}'
    )
    assert Notice("", Topic.PAUSED).to_json().startswith('{"event": "paused"')


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ({"trainers": ["0x12"]}, "not a valid address"),
        ({"trainers": ["0x" + "a" * 40, "0x" + "A" * 40]}, "names 1 trainer, so it could never start"),
        ({"trainers": [f"0x{number:040x}" for number in range(257)]}, "at most 256"),
        ({"links": "LAN"}, "`links` is 'LAN'"),
        ({"loss": print}, "need your own module"),
        ({"data": {"x": [1]}}, "need your own module"),
        ({"model": object()}, "needs a loss"),
        ({"model": object(), "loss": print, "data": {}, "training": TrainingOptions(lora=4)}, "`lora` cannot"),
        ({"model": object(), "loss": print, "data": {}, "columns": ReadOptions(label="y")}, "`label` cannot"),
    ],
)
def test_a_request_whose_parts_do_not_fit_is_refused(tmp_path, fields: dict[str, object], reason: str) -> None:
    with pytest.raises(HydraError, match=reason):
        Client(Config(home=tmp_path)).create_job(JobRequest(**{"model": "mlp", "data": "a.csv"} | fields))


@pytest.mark.parametrize("answer", [False, None, "no"])
def test_only_true_confirms(tmp_path, answer) -> None:
    client = Client(Config(home=tmp_path), confirm=lambda _question: answer)
    client.session.signer = chain = MagicMock(currency=HYDRA_TOKEN)
    chain.token.balance_of.return_value = 10**20
    chain.deployment = MagicMock(origin=None, loses_tokens_at=lambda _address: False)
    with pytest.raises(HydraError, match="not confirmed"):
        client.transfer(7, "0x" + "11" * 20)
    chain.operation.assert_not_called()

"""No wait is silent: a slow stage is an event, and reaches a terminal, a pipe or a file."""

import asyncio
import io
import queue
import re
from collections.abc import Iterator

import pytest
import typer
from rich.console import Console
from rich.spinner import Spinner

from hydra_node import events
from hydra_node.cli.console import output
from hydra_node.events import Busy, Event, Listener, Notice, Planning
from hydra_node.session.operation import Operation


@pytest.fixture
def stderr(monkeypatch: pytest.MonkeyPatch) -> Iterator[queue.Queue[str]]:
    lines = queue.Queue[str]()
    monkeypatch.setattr(typer, "echo", lambda text, err=False: lines.put(text) if err else None)
    monkeypatch.setattr(output, "QUIET_SECONDS", 0.2)
    yield lines
    output.stop_spinner()


@pytest.mark.parametrize("as_json", [False, True])
def test_a_pipe_hears_of_a_long_stage_again_and_again_also_after_a_remark(
    stderr: queue.Queue[str], as_json: bool
) -> None:
    report = output.Output(as_json=as_json).report
    report(Busy("downloading the model"))
    report(Planning("the model has 39 million parameters"))
    for _ in range(2):
        assert re.fullmatch(r"downloading the model \(0:00:\d\d so far\)", stderr.get(timeout=30))


def test_frequent_counts_do_not_keep_a_pipe_silent(stderr: queue.Queue[str]) -> None:
    for done in range(10**7):
        output.Output().report(Busy(f"testing: {done} rows"))
        if not stderr.empty():
            break
    assert stderr.get_nowait().startswith("testing: ")


def test_a_stage_that_has_ended_prints_nothing(stderr: queue.Queue[str]) -> None:
    output.Output().report(Busy("waiting for the chain"))
    output.Output().report(Notice("done"))
    with pytest.raises(queue.Empty):
        stderr.get(timeout=1)


def test_a_spinner_shows_the_stage_and_its_time_without_markup() -> None:
    stage = output._Stage()
    stage.show("reading [/data]")
    screen = io.StringIO()
    Console(file=screen).print(Spinner("dots", stage))
    stage.show("")
    assert re.search(r"reading \[/data\] \(0:00:\d\d so far\)", screen.getvalue())


def test_a_loop_in_a_thread_reports_its_count_to_the_listener_of_its_own_operation(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(events, "COUNT_SECONDS", 0.0)
    told: list[Event] = []

    async def work(_report: Listener) -> list[str]:
        return await asyncio.to_thread(list, events.with_progress("ab", 2, "testing", "clips"))

    assert Operation.start(work, told.append).wait() == ["a", "b"]
    events.report_stage("something else")
    assert told == [Busy("testing: 0 of 2 clips"), Busy("testing: 1 of 2 clips")]

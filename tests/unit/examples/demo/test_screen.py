"""The demo's terminal output."""

import sys
from pathlib import Path

import pytest
from rich.console import Console

from examples.demo.screen import Screen, hydra_node_command, summarize_event

SAID = [
    ({"event": "step", "step": 63, "loss": 0.41234, "share": 128}, "step 63, loss 0.412, share 128"),
    ({"event": "step", "step": 0, "loss": None, "share": 5}, "step 0, share 5"),
    ({"event": "job_settled", "job": 2, "state": "SETTLED"}, "job settled, job 2"),
    ({"event": "trained"}, "trained"),
    ({}, ""),
]


@pytest.mark.parametrize(("event", "words"), SAID)
def test_event_summary(event: dict[str, object], words: str) -> None:
    assert summarize_event(event) == words


def test_a_pipe_gets_milestones_and_every_tenth_step() -> None:
    console = Console(force_terminal=False)
    with console.capture() as told, Screen(console) as screen:
        screen.event("a", {"event": "joined"})
        screen.event("a", {"event": "launch"})
        for step in range(12):
            screen.event("a", {"event": "step", "step": step})
            screen.event("b", {"event": "step", "step": step})
    assert [line.split(" s  ")[1] for line in told.get().splitlines()] == ["a: joined", "a: step 0", "a: step 10"]


def test_a_terminal_gets_a_table_of_latest_events() -> None:
    console = Console(force_terminal=True, width=100)
    with console.capture() as told, Screen(console) as screen:
        screen.event("eve", {"event": "step", "step": 3})
    assert "trainer" in told.get() and "step 3" in told.get()


def test_the_suggested_command_needs_no_path(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr("sysconfig.get_path", lambda _name: str(tmp_path))
    assert hydra_node_command() == f"{sys.executable} -P -m hydra_node"
    script = tmp_path / ("hydra-node.exe" if sys.platform == "win32" else "hydra-node")
    script.touch(mode=0o700)
    assert Path(hydra_node_command()) == script

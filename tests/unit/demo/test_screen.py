"""What the demo says on the screen."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest
from rich.console import Console

from hydra_node.demo.runner import called
from hydra_node.demo.screen import print_report, sentence

SAID = [
    ({"event": "step", "step": 63, "loss": 0.41234, "share": 128}, "step 63, loss 0.412, share 128"),
    ({"event": "step", "step": 0, "loss": None, "share": 5}, "step 0, share 5"),
    ({"event": "job_settled", "job": 2, "state": "SETTLED"}, "job settled, job 2"),
    ({"event": "sent SIGKILL"}, "sent SIGKILL"),
    ({}, ""),
]


@pytest.mark.parametrize(("event", "words"), SAID)
def test_an_event_is_told_in_a_few_words(event: dict[str, object], words: str) -> None:
    assert sentence(event) == words


@pytest.mark.parametrize(("failed", "words"), [(0, "every check passed;"), (1, "1 check FAILED"), (2, "2 checks")])
def test_the_last_line_counts_what_failed(failed: int, words: str) -> None:
    checks = [{"name": "a", "passed": number >= failed, "detail": ""} for number in range(3)]
    console = Console(width=200)
    with console.capture() as told:
        print_report(console, {"checks": checks}, Path("report.json"))
    assert told.get().splitlines()[-1].startswith(words)


@pytest.mark.parametrize(
    ("program", "words"),
    [
        (".venv/bin/hydra-node", ".venv/bin/hydra-node"),
        ("hydra_node/__main__.py", f"{sys.executable} -m hydra_node"),
    ],
)
def test_a_command_is_suggested_as_this_one_was_called(
    monkeypatch: pytest.MonkeyPatch, program: str, words: str
) -> None:
    monkeypatch.setattr("sys.argv", [program])
    assert called() == words

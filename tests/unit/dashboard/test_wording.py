"""What the organizer's page says about a plan, and about a job that has not begun."""

from types import SimpleNamespace

import pytest

from hydra_node.dashboard.training import describe_wait
from hydra_node.dashboard.wording import without_flags
from hydra_node.networks.computers import Computer, ComputerState

MESSAGES = {
    "the default model is mlp, which is small; --model chooses another": "the default model is mlp, which is small",
    "3 rows truncated to 64 tokens (see --max-length), of 90": "3 rows truncated to 64 tokens, of 90",
    "local:    1 h, at no cost: --local is faster\ncost:     none": "local:    1 h, at no cost\ncost:     none",
    "left out 2 items (2 dropped); to see them, run: hydra-node campaign review 1": "left out 2 items (2 dropped)",
    "a. Raise --validator-fee, or wait; b": "a; b",
    "--model chooses another": "",
    "2 sentences have a symbol, such as 'wait; then --go (see --it)'": None,
    "Whisper's well--known token, and the model's": None,
}


@pytest.mark.parametrize("message", MESSAGES)
def test_a_note_loses_its_flags_and_nothing_else(message: str) -> None:
    expected = MESSAGES[message]
    assert without_flags(message) == (message if expected is None else expected)


@pytest.mark.parametrize(
    ("states", "needed", "takes_tabs", "wait"),
    [
        ("ready ready", 1, False, "the computers are loading the model and the data"),
        ("tab", 1, True, "the computers are loading the model and the data"),
        ("tab tab", 1, False, "waiting for 1 computer with Hydra installed"),
        ("training paused", 1, False, "waiting for computers that train another job"),
        ("ready away", 3, False, "waiting for 2 more computers"),
        ("paused away", 1, True, "waiting for computers"),
    ],
)
def test_a_job_says_what_it_waits_for(states: str, needed: int, takes_tabs: bool, wait: str) -> None:
    computers = [
        Computer("Ann", each == "tab", ComputerState(each.replace("tab", "ready")), "", 1) for each in states.split()
    ]
    assert describe_wait(SimpleNamespace(min_trainers=needed, browsers=takes_tabs), computers) == wait

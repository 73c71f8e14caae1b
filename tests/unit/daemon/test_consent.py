"""A volunteer whose system cannot confine jobs hears so first, on every way in."""

from collections.abc import Callable
from pathlib import Path

import pytest

from hydra_node import Client, Config, HydraError
from hydra_node.events import Event
from hydra_node.networks import membership
from hydra_node.system.sandbox import confinement

WAYS_IN = {
    "join": lambda client: client.join("no link"),
    "volunteer start LINK": lambda client: client.volunteer.start("no link"),
    "volunteer start": lambda client: client.volunteer.start(),
    "stake-and-train": lambda client: client.train(stake=100),
}


@pytest.mark.parametrize("enter", WAYS_IN.values(), ids=list(WAYS_IN))
def test_the_warning_comes_before_any_question_or_connection(
    enter: Callable[[Client], object], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(confinement, "_is_linux", lambda: False)
    told: list[Event] = []
    with pytest.raises(HydraError):  # there is no network
        enter(Client(Config(home=tmp_path), on_event=told.append, confirm=pytest.fail))
    assert told[0].message.startswith("warning: jobs are not confined on Windows and macOS")


def test_the_terms_of_a_hosted_network_promise_no_sandbox() -> None:
    assert "sandbox" not in membership.TRUST_NOTICE

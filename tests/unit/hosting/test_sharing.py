"""A host says what it waits for before a job's model can be used."""

from pathlib import Path
from unittest.mock import MagicMock

import pytest

from hydra_node.chain.contracts.projection import Projection
from hydra_node.chain.enums import Kind
from hydra_node.cli.commands import people
from hydra_node.errors import HydraError
from hydra_node.hosting import sharing
from hydra_node.hosting.folder import HostFolder
from tests.unit.dashboard.test_pages import ADA, BOB, TRAINING, job


@pytest.mark.parametrize(
    ("changed", "has_steps", "words"),
    [
        ({}, True, "once its training has ended"),
        ({"work_end": 90}, True, "once the last checks"),
        ({"ended_at": 95}, True, "still saving the model of job 1"),
        ({"ended_at": 95}, False, ""),
        ({"sponsor": ADA}, True, ""),
    ],
)
def test_the_wait_for_a_model_is_named(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, changed: dict, has_steps: bool, words: str
) -> None:
    held = Projection({1: job(Kind.TRAINING, **changed)}, trainings={1: TRAINING})
    monkeypatch.setattr(sharing, "projection_of", lambda _: held)
    history = MagicMock(now=100, latest=lambda *_, **__: object() if has_steps else None)
    wait = sharing.describe_wait(history, tmp_path, [BOB], 1)
    assert words in wait and bool(wait) == bool(words)
    assert sharing.describe_wait(history, tmp_path, [BOB], 2) == ""


@pytest.mark.parametrize(("number", "words"), [(1, "once the last checks"), (2, "keeps no speech model of job 2")])
def test_the_command_says_what_it_waits_for(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, number: int, words: str
) -> None:
    held = Projection({1: job(Kind.TRAINING, work_end=90)}, trainings={1: TRAINING})
    network = MagicMock(share_model=lambda chosen: sharing.share(HostFolder(tmp_path / "host"), chosen))
    monkeypatch.setattr(sharing, "projection_of", lambda _: held)
    monkeypatch.setattr(people, "HostedNetwork", lambda _: network)
    client = MagicMock()
    client.config.home, client.session.reader.history.now = tmp_path, 100
    client.session.wallet_names.return_value = {BOB: "owner"}
    with pytest.raises(HydraError, match=words):
        people.share_model(number, client=client, output=MagicMock())

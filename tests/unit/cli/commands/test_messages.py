"""Commands that must tell the user what happened to their funds and their node."""

import contextlib
from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock

import pytest

from hydra_node import Client
from hydra_node.chain.amounts import HYDRA_TOKEN
from hydra_node.chain.bindings.events import Accused, Allocated
from hydra_node.chain.enums import Role
from hydra_node.cli.commands import campaign, tokens
from hydra_node.cli.console.output import Output
from hydra_node.protocol.claims import RewardAmounts
from hydra_node.protocol.jobs import registration
from hydra_node.session.node import WalletNode
from hydra_node.session.session import Session
from tests.support.events import FakeHistory, make_event


def test_claim_recovers_a_bond_and_the_stake_of_an_ended_job(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    client = MagicMock(currency=HYDRA_TOKEN, address="0xMe")
    client.history = FakeHistory(
        make_event(Allocated, job_id=3, role=Role.TRAINER, operator="0xMe", amount=125 * 10**18),
        make_event(Accused, job_id=3, number=7, accuser="0xMe"),
    )
    client.settlements.round(3).appeal_end = 0
    allocated = (0, 125 * 10**18, 0, 0)  # by role, before and after
    client.stakes.account_of.side_effect = [SimpleNamespace(allocated=wei) for wei in allocated]
    monkeypatch.setattr(Session, "connect", lambda *_, **__: client)
    monkeypatch.setattr(WalletNode, "ephemeral", lambda *_: contextlib.nullcontext(MagicMock()))
    monkeypatch.setattr("hydra_node.protocol.claims.claim_everything", AsyncMock(return_value=RewardAmounts({}, ())))
    monkeypatch.setattr(registration, "job_state", lambda *_: SimpleNamespace(ended_at=1))
    tokens.claim(Client(on_event=Output().report))
    client.training.release_bond.assert_called_once_with(3, 7)
    client.training.release.assert_called_once_with(3, "0xMe")
    assert capsys.readouterr().out == "125 HYDRA of stake is free again\n"


def test_sizes_are_shown_with_a_unit(capsys: pytest.CaptureFixture[str]) -> None:
    Output(as_json=False).details("node", {"used_bytes": 92_489_036, "quota_bytes": None})
    assert capsys.readouterr().out == "used: 92.5 MB\n"


@pytest.mark.parametrize("scheme", ["http", "https"])
def test_a_sponsor_learns_that_its_links_cannot_record(scheme: str, capsys: pytest.CaptureFixture[str]) -> None:
    campaign.invite(1, count=3, gateway=f"{scheme}://hydra.example.org", client=MagicMock(), output=Output())
    assert ("no microphone" in "".join(capsys.readouterr())) == (scheme == "http")

"""Resume hints and deadlines in command output."""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest
from typer.testing import CliRunner

from hydra_node.chain.bindings.structs import Campaign, CampaignTerms, Round, Submission
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.projection import Projection
from hydra_node.chain.enums import RoundState, State, SubmissionState
from hydra_node.chain.rpc.clock import format_timestamp
from hydra_node.cli import app
from hydra_node.commands import tokens
from hydra_node.commands.campaign import _finish
from hydra_node.commands.data import submission_status
from hydra_node.console import session
from hydra_node.console.output import Output
from hydra_node.jobs import registration
from hydra_node.p2p.identity import Identity


@pytest.fixture
def in_new_york(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    with monkeypatch.context() as patch:
        patch.setenv("TZ", "EST5EDT,M3.2.0,M11.1.0")
        time.tzset()
        yield
    time.tzset()


@pytest.mark.usefixtures("in_new_york")
def test_times_use_the_local_time_zone() -> None:
    assert format_timestamp(1_800_000_000) == "2027-01-15 03:00:00 EST"


def test_interrupted_sponsor_gets_resume_hint(capsys: pytest.CaptureFixture[str]) -> None:
    async def scenario() -> None:
        sponsor = SimpleNamespace(build_dataset=lambda _number: asyncio.Event().wait())
        waiting = asyncio.create_task(_finish(sponsor, Output(as_json=False), 7, "ada"))
        await asyncio.sleep(0)
        waiting.cancel()
        with pytest.raises(asyncio.CancelledError):
            await waiting

    asyncio.run(scenario())
    serving, interrupted = capsys.readouterr().out.splitlines()
    assert serving.startswith("keep this running") and serving.endswith("hydra-node campaign show 7")
    assert interrupted == "resume with: hydra-node campaign wait 7 --wallet ada"


@pytest.mark.parametrize(("thawed", "locked"), [(1_800_000_000, 1_900_000_000), (1_900_000_000, 0)])
def test_unstake_reports_later_of_unbonding_and_lock(monkeypatch: pytest.MonkeyPatch, thawed: int, locked: int) -> None:
    event = SimpleNamespace(args={"readyAt": thawed})
    stakes = SimpleNamespace(
        request_withdraw=lambda _role, _wei: SimpleNamespace(event=lambda _name: event),
        locked_until=lambda _role, _address: locked,
    )
    monkeypatch.setattr(session, "open_chain", lambda *_, **__: SimpleNamespace(stakes=stakes, address="0x"))
    result = CliRunner().invoke(app, ["unstake", "100 HYDRA"])
    assert f"100 HYDRA can be withdrawn from {format_timestamp(1_900_000_000)}" in result.stdout
    result = CliRunner().invoke(app, ["unstake", "100 HYDRA", "--json"])
    assert json.loads(result.stdout)["ready_at"] == 1_900_000_000


def test_unbonded_stake_is_shown_as_withdrawable() -> None:
    assert (
        tokens.format_withdrawal("trainer", "me", 10**18, 200, 199)
        == f"1 HYDRA unbonding as trainer until {format_timestamp(200)}"
    )
    ready = tokens.format_withdrawal("trainer", "me", 10**18, 200, 200)
    assert ready == "1 HYDRA to withdraw: hydra-node unstake --role trainer --wallet me"


@pytest.mark.parametrize(
    ("state", "now", "scoring", "word"),
    [
        (SubmissionState.COMMITTED, 199, None, "committed"),
        (SubmissionState.COMMITTED, 200, None, "missed"),
        (SubmissionState.EXPIRED, 300, None, "missed"),
        (SubmissionState.REVOKED, 300, RoundState.TALLIED, "revoked"),
        (SubmissionState.REVEALED, 300, RoundState.COMMIT, "revealed"),
        (SubmissionState.REVEALED, 300, RoundState.TALLIED, "scored"),
    ],
)
def test_submission_status(state: SubmissionState, now: int, scoring: RoundState | None, word: str) -> None:
    terms = CampaignTerms(100, 100, 100, 100, 2 * 10**18, 1000, 1, 1, 0, 0)
    held = Projection(campaigns={3: Campaign(terms, commit_end=100, reveal_end=200)})
    held.submissions[9] = Submission(3, "0x", state, bytes(32), 0, 1)
    if scoring is not None:
        held.rounds[1] = Round(3, scoring, 0, 0, 0, bytes(32), 0)
    assert submission_status(held, 9, now) == word


@pytest.mark.parametrize(("name", "command"), [("tom", "--role trainer --wallet tom"), ("", "--role trainer")])
def test_stake_hint_includes_the_wallet_name(name: str, command: str) -> None:
    client: Any = ChainClient.__new__(ChainClient)
    client.__dict__ |= {
        "sender": SimpleNamespace(address="0x", wallet_name=name),
        "stakes": SimpleNamespace(stake_of=lambda _role, _address: 0),
        "escrow": SimpleNamespace(job=lambda _number: SimpleNamespace(state=State.COLLECTING)),
        "training": SimpleNamespace(
            is_banned=lambda _number, _address: False,
            trainer_peer=lambda _number, _address: bytes(32),
            terms=lambda _number: SimpleNamespace(min_stake=100 * 10**18),
        ),
    }
    with pytest.raises(registration.RegistrationError) as refused:
        registration.join(client, Identity.generate(), 2)
    assert refused.value.remedy == f"run: hydra-node stake '100 HYDRA' {command}"

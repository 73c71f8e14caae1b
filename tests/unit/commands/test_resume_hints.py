"""Who stops a command, or waits for a deadline, reads what to do and until when."""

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
from hydra_node.chain.rpc.clock import moment
from hydra_node.cli import app
from hydra_node.commands import tokens
from hydra_node.commands.campaign import _finish
from hydra_node.commands.data import standing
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
def test_times_are_those_of_the_clock_on_the_wall() -> None:
    assert moment(1_800_000_000) == "2027-01-15 03:00:00 EST"


def test_an_interrupted_sponsor_reads_how_to_go_on(capsys: pytest.CaptureFixture[str]) -> None:
    async def scenario() -> None:
        sponsor = SimpleNamespace(dataset_of=lambda _number: asyncio.Event().wait())
        waiting = asyncio.create_task(_finish(sponsor, Output(as_json=False), 7, "ada"))
        await asyncio.sleep(0)
        waiting.cancel()
        with pytest.raises(asyncio.CancelledError):
            await waiting

    asyncio.run(scenario())
    serving, interrupted = capsys.readouterr().out.splitlines()
    assert serving.startswith("keep this running") and serving.endswith("hydra-node campaign show 7")
    assert interrupted == "go on with: hydra-node campaign wait 7 --wallet ada"


@pytest.mark.parametrize(("thawed", "locked"), [(1_800_000_000, 1_900_000_000), (1_900_000_000, 0)])
def test_unstake_names_when_the_stake_can_really_be_withdrawn(
    monkeypatch: pytest.MonkeyPatch, thawed: int, locked: int
) -> None:
    event = SimpleNamespace(args={"readyAt": thawed})
    stakes = SimpleNamespace(
        request_withdraw=lambda _role, _wei: SimpleNamespace(event=lambda _name: event),
        locked_until=lambda _role, _address: locked,
    )
    monkeypatch.setattr(tokens, "_client", lambda *_: SimpleNamespace(stakes=stakes, address="0x"))
    told = CliRunner().invoke(app, ["unstake", "100 HYDRA"])
    assert f"100 HYDRA can be withdrawn from {moment(1_900_000_000)}" in told.stdout
    told = CliRunner().invoke(app, ["unstake", "100 HYDRA", "--json"])
    assert json.loads(told.stdout)["ready_at"] == 1_900_000_000


def test_stake_that_has_thawed_is_there_to_be_withdrawn() -> None:
    assert tokens.leaving("trainer", "me", 10**18, 200, 199) == f"1 HYDRA thawing as trainer until {moment(200)}"
    ready = tokens.leaving("trainer", "me", 10**18, 200, 200)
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
def test_a_submission_says_what_became_of_it(
    state: SubmissionState, now: int, scoring: RoundState | None, word: str
) -> None:
    terms = CampaignTerms(100, 100, 100, 100, 2 * 10**18, 1000, 1, 1, 0, 0)
    held = Projection(campaigns={3: Campaign(terms, commit_end=100, reveal_end=200)})
    held.submissions[9] = Submission(3, "0x", state, bytes(32), 0, 1)
    if scoring is not None:
        held.rounds[1] = Round(3, scoring, 0, 0, 0, bytes(32), 0)
    assert standing(held, 9, now) == word


@pytest.mark.parametrize(("name", "command"), [("tom", "--role trainer --wallet tom"), ("", "--role trainer")])
def test_who_has_no_stake_reads_a_command_for_the_wallet_that_was_named(name: str, command: str) -> None:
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

"""Resume hints and deadlines in command output."""

import asyncio
import json
import threading
import time
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock

import pytest
from typer.testing import CliRunner

from hydra_node.campaigns.contributing.status import submission_state
from hydra_node.campaigns.follow import follow
from hydra_node.chain.amounts import HYDRA_TOKEN
from hydra_node.chain.bindings.events import TrainingOpened
from hydra_node.chain.bindings.structs import Result
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.projection import Projection, SubmissionSummary
from hydra_node.chain.enums import Kind, SubmissionState
from hydra_node.chain.rpc.clock import format_timestamp
from hydra_node.cli.console.output import Output
from hydra_node.cli.main import app
from hydra_node.escrow import sponsoring
from hydra_node.funds import account
from hydra_node.protocol.jobs import registration
from hydra_node.session.session import Session
from hydra_node.system.terminal import quote
from tests.support.events import FakeHistory, make_event
from tests.support.systems import not_on_windows


@pytest.fixture
def in_new_york(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    with monkeypatch.context() as patch:
        patch.setenv("TZ", "EST5EDT,M3.2.0,M11.1.0")
        time.tzset()
        yield
    time.tzset()


@pytest.mark.usefixtures("in_new_york")
@not_on_windows("tzset")
def test_times_use_the_local_time_zone() -> None:
    assert format_timestamp(1_800_000_000) == "2027-01-15 03:00:00 EST"


def test_interrupted_sponsor_gets_resume_hint(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario() -> None:
        reached = asyncio.Event()

        async def wait_for_committee(*_: object) -> None:
            reached.set()
            await asyncio.Event().wait()

        monkeypatch.setattr(sponsoring, "wait_for_committee", wait_for_committee)
        session = MagicMock()
        session.signer.escrow.job(7).kind = Kind.CAMPAIGN
        session.signer.escrow.job(7).ended_at = 0
        session.signer.escrow.job(7).started_at = 0
        session.signer.command = "hydra-node {} --wallet ada".format
        host = MagicMock()
        host.node.admission = None  # a public chain, where anybody may read the rows
        waiting = asyncio.create_task(follow(session, host, Output().report, 7, wait=True))
        await reached.wait()
        waiting.cancel()
        with pytest.raises(asyncio.CancelledError):
            await waiting

    asyncio.run(scenario())
    serving, interrupted = capsys.readouterr().out.splitlines()
    assert serving.startswith("keep this running") and serving.endswith("hydra-node job show 7")
    assert interrupted == "resume with: hydra-node job wait 7 --wallet ada"


def test_the_hint_to_resume_a_job_keeps_the_place_for_its_model(tmp_path) -> None:
    events: list = []
    client = SimpleNamespace(command="hydra-node {}".format)
    with pytest.raises(asyncio.CancelledError), sponsoring.hint_at_resuming(client, 7, events.append, tmp_path / "a b"):
        raise asyncio.CancelledError
    assert events[0].message.splitlines() == [
        "resume with: hydra-node job wait 7",
        f"then save the model with: hydra-node job export 7 --out {quote(tmp_path / 'a b')}",
    ]


def test_unstake_reports_the_end_of_unbonding_and_spares_allocated_stake(monkeypatch: pytest.MonkeyPatch) -> None:
    client = MagicMock(currency=HYDRA_TOKEN)
    client.stakes.request_withdraw().event().ready_at = 1_900_000_000
    client.stakes.account_of.return_value = SimpleNamespace(active=150 * 10**18, allocated=50 * 10**18)
    monkeypatch.setattr(Session, "connect", lambda *_, **__: client)
    assert "50 HYDRA is allocated" in str(CliRunner().invoke(app, ["unstake", "101 HYDRA"]).exception)
    result = CliRunner().invoke(app, ["unstake", "100 HYDRA"])
    assert f"100 HYDRA can be withdrawn from {format_timestamp(1_900_000_000)}" in result.stdout
    result = CliRunner().invoke(app, ["unstake", "100 HYDRA", "--json"])
    assert json.loads(result.stdout)["ready_at"] == 1_900_000_000


def test_unbonded_stake_is_shown_as_withdrawable() -> None:
    assert (
        account.format_withdrawal("trainer", "me", 10**18, 200, 199, currency=HYDRA_TOKEN)
        == f"1 HYDRA unbonding as trainer until {format_timestamp(200)}"
    )
    ready = account.format_withdrawal("trainer", "me", 10**18, 200, 200, currency=HYDRA_TOKEN)
    assert ready == "1 HYDRA to withdraw: hydra-node unstake --role trainer --wallet me"


@pytest.mark.parametrize(
    ("state", "now", "penalties", "word"),
    [
        (SubmissionState.COMMITTED, 199, None, "committed"),
        (SubmissionState.COMMITTED, 200, None, "missed"),
        (SubmissionState.REVEALED, 300, [1 << 8], "unavailable"),
        (SubmissionState.REVOKED, 300, [], "revoked"),
        (SubmissionState.REVEALED, 300, None, "revealed"),
        (SubmissionState.REVEALED, 300, [], "settled"),
    ],
)
def test_submission_state(state: SubmissionState, now: int, penalties: list[int] | None, word: str) -> None:
    held = Projection(submissions={9: SubmissionSummary(3, "0x", state)})
    if penalties is not None:
        held.rewards[3] = Result(bytes(32), 0, last=True, penalties=penalties, evidence_cid="")
    assert submission_state(held, 9, is_late=now >= 200) == word


@pytest.mark.parametrize(("name", "command"), [("tom", "--role trainer --wallet tom"), ("", "--role trainer")])
def test_stake_hint_includes_the_wallet_name(name: str, command: str) -> None:
    client: Any = ChainClient.__new__(ChainClient)
    client.__dict__ |= {
        "currency": HYDRA_TOKEN,
        "sender": SimpleNamespace(address="0x", wallet=SimpleNamespace(name=name)),
        "_opening": threading.Lock(),
        "_history": FakeHistory(make_event(TrainingOpened, job_id=2, terms=SimpleNamespace(stake=100 * 10**18))),
    }
    with pytest.raises(registration.RegistrationError) as refused:
        registration.require_stake(client, 2, staked=0)
    assert refused.value.remedy == f"run: hydra-node stake {quote('100 HYDRA')} {command}"

"""Event decoding and pagination."""

import pytest

from hydra_node.chain.bindings.events import (
    Accepted,
    Allocated,
    CampaignOpened,
    Committed,
    CommitteeDrawn,
    DrawRequested,
    JobOpened,
    Transfer,
)
from hydra_node.chain.contracts.actions import commit_submission, open_job, stake
from hydra_node.chain.enums import Role
from hydra_node.chain.events import logs
from hydra_node.chain.events.logs import EventLog
from hydra_node.chain.wallet.keystore import Wallet
from tests.support.chain.committee import CAMPAIGN, JOB, form_committee, stranger_lot
from tests.support.chain.history import read_events
from tests.support.chain.network import Network

pytestmark = pytest.mark.slow

HYDRA = 10**18


def test_events_of_all_contracts_are_in_chain_order(network: Network) -> None:
    client = network.client(tokens=100 * HYDRA)
    start = client.rpc.w3.eth.block_number + 1
    stake(client, Role.TRAINER, 30 * HYDRA)
    job_id = open_job(client, JOB, CAMPAIGN)
    form_committee(network.treasury, job_id)
    submission_id = commit_submission(client, job_id, stranger_lot(b"\x07" * 32))

    events = read_events(client.events, start)
    expected = [JobOpened, CampaignOpened, DrawRequested, CommitteeDrawn, Accepted, Allocated, Committed]
    assert [type(event) for event in events if type(event) in expected] == expected
    assert any(isinstance(event, Transfer) for event in events)
    committed = next(event for event in events if isinstance(event, Committed))
    assert (committed.submission_id, committed.job_id, committed.commitment) == (submission_id, job_id, b"\x07" * 32)
    assert committed.contributor == committed.payer == client.address
    assert committed.fee == client.submissions.submission_fee(job_id, 1, 0, committed.item_count, invited=False)
    block = network.rpc.request("eth_getBlockByNumber", hex(committed.block), False)
    assert committed.block_hash == bytes.fromhex(block["hash"][2:])
    assert committed.timestamp == int(block["timestamp"], 16)
    order = [(event.block, event.log_index) for event in events]
    assert order == sorted(order)


def test_an_event_without_a_binding_is_skipped(network: Network) -> None:
    client = network.client()
    receipt = client.token.approve(client.escrow.address, 1)
    client.history.refresh()
    assert receipt.events == ()
    assert read_events(client.events, receipt.block, receipt.block) == []
    assert all(event.block != receipt.block for event in client.history.all())


def test_pagination_has_no_gaps_or_duplicates(network: Network) -> None:
    client = network.client(tokens=10)
    start = client.rpc.w3.eth.block_number + 1
    receiver = Wallet.create().address
    for _ in range(7):
        client.token.transfer(receiver, 1)
    whole = read_events(EventLog(network.rpc, network.deployment, with_transfers=True), start)
    assert len(whole) == 7
    assert read_events(EventLog(network.rpc, network.deployment, with_transfers=True, chunk=2), start) == whole
    assert read_events(EventLog(network.rpc, network.deployment, with_transfers=True), start, start + 2) == whole[:3]
    assert read_events(client.events, client.rpc.w3.eth.block_number + 5) == []


def test_only_a_long_catch_up_shows_its_progress(network: Network, monkeypatch: pytest.MonkeyPatch) -> None:
    reports: list[str] = []
    monkeypatch.setattr(network.rpc.outages, "report", reports.append)
    log = EventLog(network.rpc, network.deployment, chunk=1)
    read_events(log, log.first, log.first + 1)
    assert not reports

    monkeypatch.setattr(logs, "SILENT_SECONDS", 0)
    read_events(log, log.first, log.first + 1)
    assert f"at block {log.first:,} of {log.first + 1:,}" in reports[0]


def test_invalid_utf8_does_not_break_log_reading(network: Network) -> None:
    """A sponsor may put any bytes into a CID; the log must stay readable for the others."""
    client = network.client(tokens=30 * HYDRA)
    client.token.approve(client.escrow.address, 30 * HYDRA)
    call = client.submissions.call("openCampaign", JOB, CAMPAIGN)
    assert client.sender is not None
    hostile = type(call)(call.title, call.address, call.data.replace(b"bafy", b"\xff\xfe\xfd\xfc"))
    receipt = client.sender.send(hostile)
    (opened,) = [
        event for event in read_events(client.events, receipt.block, receipt.block) if isinstance(event, JobOpened)
    ]
    assert opened.sponsor == client.address

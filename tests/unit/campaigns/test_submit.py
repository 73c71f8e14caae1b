"""Rerunning a submission resumes it on any machine, but only in the same deployment."""

import asyncio
from dataclasses import replace
from functools import partial
from pathlib import Path
from unittest.mock import AsyncMock, MagicMock

import pytest

from hydra_node.campaigns.contributing import submit
from hydra_node.campaigns.contributing.submit import PreparedSubmission, Submitter
from hydra_node.chain.bindings.events import Committed, JobUpdated, Revealed
from hydra_node.chain.contracts import lifecycle
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.deployment import Deployment
from hydra_node.chain.wallet.keystore import Wallet
from hydra_node.chain.wallet.secrets import SecretStore
from hydra_node.datasets import items
from hydra_node.events import Event, Topic
from hydra_node.ipfs.ipld.unixfs import cid_of
from tests.support.events import FakeHistory, fast_poller, make_event

WALLET = Wallet.create()
PAYLOAD = items.pack([b"a"])
PREPARED = PreparedSubmission(PAYLOAD, bytes(32), 1)


def client_of(wallet: Wallet = WALLET, chain: int = 1, registry: str = "11") -> MagicMock:
    client = MagicMock(history=FakeHistory(), address=wallet.address)
    client.history.emit(JobUpdated, job_id=1, job=MagicMock(ended_at=0, window=20, work_end=100))
    client.sender.wallet = wallet
    client.submissions.address = "0x" + registry * 20
    client.deployment = Deployment(chain_id=chain, block=0, addresses={"registry": client.submissions.address})
    client.derive_secret = partial(ChainClient.derive_secret, client)
    return client


def submitter_in(folder: Path, client: MagicMock) -> Submitter:
    return Submitter(MagicMock(directory=folder), client, SecretStore(folder / "secrets"), 1, print)


async def test_another_machine_resumes_a_submission(tmp_path: Path) -> None:
    client = client_of()
    first = submitter_in(tmp_path / "old", client)._derive_opening(PREPARED)
    commitment = first.commitment
    client.history.emit(Committed, job_id=1, submission_id=5, contributor=client.address, commitment=commitment)
    client.history.emit(Revealed, job_id=1, submission_id=5)
    restored = submitter_in(tmp_path / "new", client)
    assert await restored.is_committed(PREPARED)
    assert restored._derive_opening(PREPARED) == first


def test_no_other_wallet_network_or_data_shares_a_salt(tmp_path: Path) -> None:
    other_data = items.pack([b"b"])
    cases = [
        (client_of(), PREPARED),
        (client_of(Wallet.create()), PREPARED),
        (client_of(chain=2), PREPARED),
        (client_of(registry="22"), PREPARED),
        (client_of(), replace(PREPARED, payload=other_data)),
    ]
    derived = [submitter_in(tmp_path, client)._derive_opening(prepared) for client, prepared in cases]
    assert len({opening.salt for opening in derived}) == len(cases)


async def test_a_submission_that_a_reorg_renumbered_is_revealed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    client, prepared = client_of(), PreparedSubmission(b"", bytes(32), 1)
    commitment = submitter_in(tmp_path, client)._derive_opening(prepared).commitment
    fields = {"job_id": 1, "contributor": client.address, "commitment": commitment, "block": 2}
    client.history.replace_from(2, [make_event(Committed, submission_id=1, **fields)], final_block=1)

    def reorganize_before_reveal(event: Event) -> None:
        if event.topic is Topic.REVEAL_DUE:
            client.history.replace_from(2, [make_event(Committed, submission_id=2, **fields)], final_block=2)

    client.command = client.about_money = str
    client.poller = fast_poller()
    monkeypatch.setattr(submit, "wait_for_committee", AsyncMock())
    monkeypatch.setattr(submit, "wait_until_held", AsyncMock())
    monkeypatch.setattr(submit, "campaign_terms", MagicMock())
    monkeypatch.setattr(submit, "chain_time", lambda _: 10)
    host = MagicMock(directory=tmp_path)
    host.ipfs.add = cid_of
    submitter = Submitter(host, client, SecretStore(tmp_path), 1, reorganize_before_reveal)

    assert await submitter.contribute(prepared, wait=False) == 2
    assert client.submissions.reveal.call_args.args[0] == 2


async def test_resuming_never_pays_for_a_new_commitment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(submit, "wait_for_committee", AsyncMock())
    client = client_of()
    with pytest.raises(submit.NotRevealedError, match="lost its place"):
        await submitter_in(tmp_path, client).contribute(replace(PREPARED, only_resume=True), wait=False)
    client.submissions.commit.assert_not_called()


async def test_a_wait_for_absent_validators_is_explained_and_goes_on(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    validators_are_back, campaign_ends = asyncio.Event(), asyncio.Event()
    monkeypatch.setattr(submit, "EXPLAIN_WAIT_AFTER", 0)
    monkeypatch.setattr(submit, "wait_until_held", lambda *_: validators_are_back.wait())
    monkeypatch.setattr(lifecycle, "wait_for", lambda *_: campaign_ends.wait())
    reported: asyncio.Queue[Event] = asyncio.Queue()
    submitter = Submitter(MagicMock(), MagicMock(command=str), SecretStore(tmp_path), 1, reported.put_nowait)

    async with asyncio.timeout(10):
        serving = asyncio.create_task(submitter._serve(5))
        assert "volunteer start --no-train" in (await reported.get()).message
        assert not serving.done()
        validators_are_back.set()
        await serving
    assert "you may go offline" in reported.get_nowait().message

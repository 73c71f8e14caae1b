"""Rerunning a submission resumes it only in the same deployment and, if it is sealed, while its keys exist."""

from pathlib import Path
from unittest.mock import ANY, MagicMock

import pytest

from hydra_node.chain.bindings.events import Committed
from hydra_node.chain.contracts import lifecycle
from hydra_node.chain.wallet.secrets import SecretStore
from hydra_node.datasets import items
from hydra_node.ipfs.ipld.unixfs import cid_of
from hydra_node.protocol.campaigns.keyring import KEYS_FOLDER, KeyRing
from hydra_node.roles.contributor import submit
from hydra_node.roles.contributor.submit import PreparedSubmission, Submitter, commitment_of
from tests.support.events import fast_poller


async def test_forgotten_data_counts_as_a_new_submission(tmp_path: Path) -> None:
    client = MagicMock()
    client.address = client.submissions.address = "0x" + "11" * 20
    client.deployment.chain_id = 1
    submitter = Submitter(MagicMock(directory=tmp_path), client, SecretStore(tmp_path / "secrets"), 1, print)
    payload = items.pack(items.Schema("u1", (1,), 1, 1), [items.Item(b"a", 0)])
    prepared = PreparedSubmission(payload, bytes(32), 1, bytes(32), bytes(32), sealed=True)
    cid = cid_of(await submitter._seal(prepared))
    opening = submitter._store_opening(prepared, cid)
    client.history.find.return_value = [MagicMock(commitment=opening.commitment)]
    assert await submitter.is_committed(prepared)
    assert submitter._store_opening(prepared, cid_of(await submitter._seal(prepared))) == opening

    KeyRing(SecretStore(tmp_path / KEYS_FOLDER)).forget(cid, 1)
    assert not await submitter.is_committed(prepared)


@pytest.mark.parametrize(("chain", "registry", "consent"), [(2, "11", b"a"), (1, "22", b"a"), (1, "11", b"b")])
def test_an_opening_is_not_reused_in_another_deployment(
    tmp_path: Path, chain: int, registry: str, consent: bytes
) -> None:
    client = MagicMock()
    client.address = client.submissions.address = "0x" + "11" * 20
    client.deployment.chain_id = 1
    submitter = Submitter(MagicMock(), client, SecretStore(tmp_path), 1, print)
    cid = cid_of(b"")
    submitter._store_opening(PreparedSubmission(b"", bytes(32), 1, bytes(32), b"a" * 32), cid)

    client.deployment.chain_id = chain
    client.submissions.address = "0x" + registry * 20
    prepared = PreparedSubmission(b"", bytes(32), 1, bytes(32), consent * 32)
    opening = submitter._store_opening(prepared, cid)
    assert opening.commitment == commitment_of(client, 1, client.address, prepared.reveal_args(str(cid)), opening.salt)


async def test_a_submission_that_a_reorg_renumbered_is_revealed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def find(kind: type, *, final: bool = False, **_: object) -> list[MagicMock]:
        return [MagicMock(submission_id=2 if final else 1, commitment=ANY)] if kind is Committed else []

    client = MagicMock()
    client.address = client.submissions.address = "0x" + "11" * 20
    client.deployment.chain_id = 1
    client.history.find = find
    client.history.now = 10
    client.poller = fast_poller()
    client.submissions.deadlines.return_value = (10, 20)
    monkeypatch.setattr(lifecycle, "job_state", lambda *_: MagicMock(work_end=20))
    monkeypatch.setattr(submit, "campaign_terms", MagicMock())
    monkeypatch.setattr(submit, "chain_time", lambda _: 10)
    host = MagicMock(directory=tmp_path)
    host.ipfs.add = cid_of
    submitter = Submitter(host, client, SecretStore(tmp_path), 1, print)

    assert await submitter.contribute(PreparedSubmission(b"", bytes(32), 1, bytes(32), bytes(32)), wait=False) == 2
    assert client.submissions.reveal.call_args.args[0] == 2

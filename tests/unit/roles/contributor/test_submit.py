"""Rerunning a sealed submission resumes it only while its keys exist."""

from pathlib import Path
from unittest.mock import MagicMock

from hydra_node.chain.wallet.secrets import SecretStore
from hydra_node.datasets import items
from hydra_node.ipfs.ipld.unixfs import cid_of
from hydra_node.protocol.campaigns.keyring import KEYS_FOLDER, KeyRing
from hydra_node.roles.contributor.commitment import PreparedSubmission
from hydra_node.roles.contributor.submit import Submitter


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

"""Crypto-shredding: revoke a submission on chain and destroy its keys."""

from __future__ import annotations

from pathlib import Path

from hydra_node.chain.bindings.events import Committed, Revealed
from hydra_node.chain.contracts import actions
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.enums import SubmissionState
from hydra_node.chain.wallet.secrets import SecretStore
from hydra_node.errors import HydraError
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.protocol.campaigns.keyring import KEYS_FOLDER, KeyRing


class NotOwnerError(HydraError):
    """The submission does not exist or belongs to another account."""


def forget_submission(client: ChainClient, folder: Path, secrets: SecretStore, submission: int) -> int:
    """Revoke a submission, delete its keys and blocks from `folder`, and return the number of keys destroyed.

    `secrets` is the submitter's store. Idempotent, and safe while the node runs. Raises NotOwnerError or RevertedError.
    """
    history = client.history
    history.refresh()
    commits = history.find(Committed, submission_id=submission, contributor=client.address)
    if not commits:
        raise NotOwnerError(
            f"{client.address} does not own submission {submission}", remedy=f"see: {client.command('data status')}"
        )
    job = commits[0].job_id
    if client.submissions.submission(submission).state != SubmissionState.REVOKED:
        client.submissions.revoke(submission)
    ring = KeyRing(SecretStore(folder / KEYS_FOLDER))
    reveals = history.find(Revealed, job_id=job)
    revealed = {event.submission_id: event.cid for event in reveals}
    if submission in revealed:
        payloads = [Cid.parse(revealed[submission])]
    else:
        # The CID was never revealed, so only the local record of the commitment has it.
        records = secrets.pending(f"job-{job}-").values()
        commitment = commits[0].commitment
        payloads = [Cid.parse(str(record["cid"])) for record in records if record.get("commitment") == commitment]
    # Destroy the keys first: if removing the blocks fails, only ciphertext remains.
    destroyed = sum(ring.forget(payload, job) for payload in payloads)
    for payload in payloads:
        BlockStore(folder / "store").discard(payload)
    actions.collect(client)  # the bond, if the commit window was still open
    return destroyed

"""Erasure: a submission is revoked on chain, and the keys to it are destroyed."""

from __future__ import annotations

from pathlib import Path

from hydra_node.campaigns.keyring import KEYS_FOLDER, KeyRing
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.enums import SubmissionState
from hydra_node.chain.wallet.secrets import SecretStore
from hydra_node.errors import HydraError
from hydra_node.storage.blockstore.store import BlockStore
from hydra_node.storage.ipld.cid import Cid


class NotOwnerError(HydraError):
    """A submission of somebody else, or none at all."""


def forget_submission(client: ChainClient, folder: Path, submission: int) -> int:
    """Revoke a submission of this account, destroy its keys in `folder` and no longer keep its data there; the number
    of keys destroyed, 0 for open data. May run beside the node of that folder, and again after an interruption.

    Raises NotOwnerError, RevertedError.
    """
    history = client.history
    history.refresh()
    mine = history.find("Committed", "SubmissionRegistry", submissionId=submission, contributor=client.address)
    if not mine:
        raise NotOwnerError(
            f"{client.address} has made no submission {submission}", remedy=f"see: {client.command('data status')}"
        )
    job = int(mine[0].args["jobId"])
    if client.submissions.submission(submission).state != SubmissionState.REVOKED:
        client.submissions.revoke(submission)
    ring = KeyRing(SecretStore(folder / KEYS_FOLDER))
    reveals = history.find("Revealed", "SubmissionRegistry", jobId=job)
    shown = {int(event.args["submissionId"]): str(event.args["cid"]) for event in reveals}
    if submission in shown:
        payloads = [Cid.parse(shown[submission])]
    else:
        # Never revealed: nobody but this folder knows what it was.
        payloads = [held.payload for held in ring.all() if held.job == job and str(held.payload) not in shown.values()]
    # First the keys: whatever then goes wrong with the data, it is noise.
    destroyed = sum(ring.forget(payload) for payload in payloads)
    for payload in payloads:
        BlockStore(folder / "store").discard(payload)
    return destroyed

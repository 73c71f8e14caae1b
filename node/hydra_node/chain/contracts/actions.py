"""Contract calls that need an ERC-20 approval first."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from hydra_node.chain.contracts.base import NoWalletError
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.enums import Kind, Role
from hydra_node.chain.tx.transactions import Receipt


@contextmanager
def ensure_allowance(client: ChainClient, spender: str, amount: int) -> Iterator[None]:
    """Approve `amount` wei if needed and hold the allowance lock. Raises `NoWalletError`, `AccountBusyError`."""
    if client.sender is None:
        raise NoWalletError("paying needs a wallet", remedy="select one with --wallet")
    with client.sender.lock_allowances():
        if client.token.allowance(client.address, spender) < amount:
            client.token.approve(spender, amount)
        yield


def stake(client: ChainClient, role: Role, amount: int) -> Receipt:
    """Add `amount` wei to the account's stake. Raises `RevertedError`."""
    with ensure_allowance(client, client.stakes.address, amount):
        return client.stakes.stake(role, amount)


def open_job(client: ChainClient, kind: Kind, *, spec_hash: bytes, spec_cid: str, amount: int, exit_time: int) -> int:
    """Open a job with `amount` wei in escrow and return its ID. `exit_time` is chain time. Raises `RevertedError`."""
    with ensure_allowance(client, client.escrow.address, amount):
        receipt = client.escrow.open(kind, spec_hash, spec_cid, amount, exit_time)
    return int(receipt.event("JobOpened").args["jobId"])


def top_up(client: ChainClient, job_id: int, amount: int) -> Receipt:
    """Add `amount` wei to a job. Raises `RevertedError`."""
    with ensure_allowance(client, client.escrow.address, amount):
        return client.escrow.top_up(job_id, amount)


def commit_submission(client: ChainClient, job_id: int, commitment: bytes) -> int:
    """Post a commitment and bond, and return the submission ID. Idempotent per commitment. Raises `RevertedError`."""
    with ensure_allowance(client, client.submissions.address, client.submissions.campaign(job_id).terms.bond):
        receipt = client.submissions.commit(job_id, commitment, key=f"commit-{job_id}-{commitment.hex()}")
    return int(receipt.event("Committed").args["submissionId"])


def dispute(client: ChainClient, job_id: int, root: bytes, evidence_cid: str) -> int:
    """Post a bond to challenge a job's latest root, and return the dispute ID. Raises `RevertedError`."""
    with ensure_allowance(client, client.disputes.address, client.disputes.bond()):
        receipt = client.disputes.challenge(job_id, root, evidence_cid)
    return int(receipt.event("Challenged").args["disputeId"])

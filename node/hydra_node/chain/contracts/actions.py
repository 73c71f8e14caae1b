"""What takes two transactions: a contract that pulls tokens must be allowed to first."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from hydra_node.chain.contracts.base import NoWalletError
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.enums import Kind, Role
from hydra_node.chain.tx.transactions import Receipt


@contextmanager
def allowed(client: ChainClient, spender: str, amount: int) -> Iterator[None]:
    """Within it `spender` may pull `amount` wei from the client's account, and nobody else here uses that up.

    Takes no transaction if it may already. Raises `NoWalletError`, `AccountBusyError`.
    """
    if client.sender is None:
        raise NoWalletError("paying needs a wallet", remedy="name one with --wallet")
    with client.sender.allowances():
        if client.token.allowance(client.address, spender) < amount:
            client.token.approve(spender, amount)
        yield


def stake(client: ChainClient, role: Role, amount: int) -> Receipt:
    """Add `amount` wei to the account's stake. Raises `RevertedError`."""
    with allowed(client, client.stakes.address, amount):
        return client.stakes.stake(role, amount)


def open_job(client: ChainClient, kind: Kind, *, spec_hash: bytes, spec_cid: str, amount: int, exit_time: int) -> int:
    """Open a job that holds `amount` wei; its id. `exit_time` is chain time. Raises `RevertedError`."""
    with allowed(client, client.escrow.address, amount):
        receipt = client.escrow.open(kind, spec_hash, spec_cid, amount, exit_time)
    return int(receipt.event("JobOpened").args["jobId"])


def top_up(client: ChainClient, job_id: int, amount: int) -> Receipt:
    """Add `amount` wei to a job. Raises `RevertedError`."""
    with allowed(client, client.escrow.address, amount):
        return client.escrow.top_up(job_id, amount)


def commit_submission(client: ChainClient, job_id: int, commitment: bytes) -> int:
    """Commit to a submission, leaving the campaign's bond; its id. Once only for a commitment, which a salt makes
    unique: a process that was killed meanwhile finds the one that it sent. Raises `RevertedError`."""
    with allowed(client, client.submissions.address, client.submissions.campaign(job_id).terms.bond):
        receipt = client.submissions.commit(job_id, commitment, key=f"commit-{job_id}-{commitment.hex()}")
    return int(receipt.event("Committed").args["submissionId"])


def dispute(client: ChainClient, job_id: int, root: bytes, evidence_cid: str) -> int:
    """Have a jury decide about a job's newest root, for a bond that the loser forfeits; the dispute's id. Raises
    `Reverted`."""
    with allowed(client, client.disputes.address, client.disputes.bond()):
        receipt = client.disputes.challenge(job_id, root, evidence_cid)
    return int(receipt.event("Challenged").args["disputeId"])

"""Unsigned transactions for a browser wallet, with descriptions and fee estimates."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from hydra_node.campaigns.submit import commit_authorization
from hydra_node.chain.amounts import format_hydra
from hydra_node.chain.contracts.actions import max_submission_fee
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.rewards.tree import RewardTree
from hydra_node.chain.tx.simulation import Simulation
from hydra_node.chain.tx.transactions import ContractCall
from hydra_node.dashboard.submissions import StoredSubmission
from hydra_node.errors import HydraError


class NothingToDoError(HydraError):
    """The requested action is not currently available."""


@dataclass(frozen=True, slots=True)
class Proposal:
    """A transaction for `account` to sign.

    `deadlines` maps labels to chain timestamps. `has_next` means that the action needs another transaction.
    """

    account: str
    title: str
    description: tuple[str, ...]
    call: ContractCall
    deadlines: Mapping[str, int] = field(default_factory=dict)
    has_next: bool = False


def submit(client: ChainClient, stored: StoredSubmission, title: str, *, sponsored: bool) -> Proposal:
    """Propose the commit transaction, or first a token approval if the allowance does not cover bond and fee."""
    registry = client.submissions
    bond, limit = registry.terms(stored.campaign).bond, max_submission_fee(client, stored.campaign)
    fee = registry.submission_fee(stored.campaign, registry.submission_count(stored.campaign) + 1)
    if not sponsored and client.token.allowance(stored.account, registry.address) < bond + fee:
        return Proposal(
            stored.account,
            "Approve the bond and fee",
            (
                f"You allow Hydra's submission contract to spend up to {format_hydra(bond + limit, 'up')}.",
                "This covers the bond and fee of your submission. The next transaction submits the data.",
            ),
            client.token.call("approve", registry.address, bond + limit),
            has_next=True,
        )
    description = [
        f"You submit {stored.item_count} items from {stored.file} to campaign {stored.campaign}, “{title}”, "
        f"under {stored.licence}.",
        "Only a hash of the data is published now. Return here during the reveal window shown below to reveal the "
        "data, and keep your node running from then on.",
    ]
    if not sponsored:
        description.append(
            f"The fee is {format_hydra(fee, 'up')}, or up to {format_hydra(limit, 'up')} if others submit first."
        )
    if bond and not sponsored:
        description.append(f"You deposit a bond of {format_hydra(bond, 'up')}. You get it back if you serve the data.")
    call = registry.call("commit", stored.campaign, stored.commitment, limit)
    deadlines = dict(zip(("reveal from", "reveal until"), registry.deadlines(stored.campaign), strict=True))
    return Proposal(stored.account, "Submit your data", tuple(description), call, deadlines)


def reveal(client: ChainClient, stored: StoredSubmission, number: int) -> Proposal:
    """Propose the reveal transaction for a committed submission."""
    readers = "the selected validators" if stored.sealed else "anyone"
    description = (
        f"You reveal the {stored.item_count} items of submission {number}. From now on {readers} can read them.",
        "Keep the node running until the campaign ends: data that validators cannot fetch forfeits its bond.",
    )
    return Proposal(
        stored.account,
        "Reveal your data",
        description,
        client.submissions.call("reveal", number, *stored.revealed, stored.salt),
    )


def withdraw(client: ChainClient, stored: StoredSubmission, number: int) -> Proposal:
    """Propose the transaction that returns a submission's bond."""
    description = (f"You get the bond of submission {number} back.",)
    return Proposal(stored.account, "Withdraw your bond", description, client.submissions.call("settleBond", number))


def claim(client: ChainClient, account: str, tree: RewardTree) -> Proposal:
    """Propose a claim against the job's latest reward root. Raises NothingToDoError."""
    reward = tree.reward_of(account)
    due = reward.cumulative - client.escrow.claimed(tree.job_id, account) if reward else 0
    if reward is None or due <= 0:
        raise NothingToDoError(f"{account} has nothing to claim from job {tree.job_id}")
    call = client.escrow.call("claim", tree.job_id, account, reward.cumulative, reward.evidence, tree.proof(account))
    description = (f"You receive {format_hydra(due)} for your contribution to job {tree.job_id}.",)
    return Proposal(account, "Claim your reward", description, call)


def cancel(client: ChainClient, account: str, number: int) -> Proposal:
    """Propose that the sponsor cancels a job."""
    job = client.escrow.job(number)
    effect = (
        "Work that has begun is still paid. The rest of the escrow is refunded once that work is settled."
        if job.has_work
        else f"No work has begun, so it ends now. You get back {format_hydra(job.reward)}, less any validator fee."
    )
    description = (effect, "The opening fee is not refunded. You cannot undo this.")
    return Proposal(account, f"Cancel job {number}", description, client.settlements.call("cancel", number))


def refund(client: ChainClient, account: str, number: int) -> Proposal:
    """Propose the transaction that ends an overdue job."""
    description = ("The job is overdue. This ends it and returns the unspent escrow to its sponsor.",)
    return Proposal(account, f"End job {number}", description, client.settlements.call("advance", number))


def relayed(client: ChainClient, proposal: Proposal, stored: StoredSubmission, *, commit: bool) -> dict[str, Any]:
    """Serialize a proposal that the relayer will send. Only a commitment needs the contributor's signature."""
    message = commit_authorization(client, stored.campaign, stored.account, stored.commitment) if commit else None
    words = (*proposal.description, "This dashboard's relayer pays all costs.")
    return {"title": proposal.title, "words": words, "moments": proposal.deadlines, "authorization": message}


def simulate(client: ChainClient, proposal: Proposal) -> dict[str, Any]:
    """Simulate the proposal against the latest state and serialize it for the browser.

    Raises RevertedError if the call would revert, and InsufficientFundsError if the account cannot pay for gas.
    """
    call = proposal.call
    assert call.address is not None
    _result, gas = Simulation(client.rpc, proposal.account).run(call)
    price = int(client.rpc.request("eth_gasPrice"), 16)
    return {
        "title": proposal.title,
        "words": proposal.description,
        "moments": proposal.deadlines,
        "contract": call.title,
        "fee_wei": str(gas * price),
        "again": proposal.has_next,
        "gas": gas,
        "chain_id": client.rpc.chain_id,
        "transaction": {
            "from": proposal.account,
            "to": call.address,
            "data": f"0x{call.data.hex()}",
        },
    }

"""Unsigned transactions for a browser wallet, with descriptions and fee estimates."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from hydra_node.chain.amounts import format_hydra
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.rewards.tree import RewardTree
from hydra_node.chain.tx.simulation import Simulation
from hydra_node.chain.tx.transactions import ContractCall
from hydra_node.errors import HydraError


class NothingToDoError(HydraError):
    """The requested action is not currently available."""


@dataclass(frozen=True, slots=True)
class Proposal:
    """A transaction for `account` to sign."""

    account: str
    title: str
    description: tuple[str, ...]
    call: ContractCall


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


def simulate(client: ChainClient, proposal: Proposal) -> dict[str, Any]:
    """Simulate the proposal against the latest state and serialize it for the browser.

    Raises RevertedError if the call would revert, and InsufficientFundsError if the account cannot pay for gas.
    """
    call = proposal.call
    assert call.address is not None
    gas = Simulation(client.rpc, proposal.account).run(call)
    price = int(client.rpc.request("eth_gasPrice"), 16)
    return {
        "title": proposal.title,
        "words": proposal.description,
        "contract": call.title,
        "fee_wei": str(gas * price),
        "gas": gas,
        "chain_id": client.rpc.chain_id,
        "transaction": {
            "from": proposal.account,
            "to": call.address,
            "data": f"0x{call.data.hex()}",
        },
    }

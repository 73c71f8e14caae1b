"""Transactions for a browser wallet to sign, each with what it does in words and what it costs."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from hydra_node.chain.amounts import format_hydra
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.rewards.tree import RewardTree
from hydra_node.chain.tx.simulation import Simulation
from hydra_node.chain.tx.transactions import ContractCall
from hydra_node.dashboard.submissions import Kept
from hydra_node.errors import HydraError


class NothingToDoError(HydraError):
    """No transaction would change anything now."""


@dataclass(frozen=True, slots=True)
class Proposal:
    """A transaction that `account` may sign. `moments` are times to keep in mind, chain time by their names; `again`:
    another transaction follows for the same purpose."""

    account: str
    title: str
    words: tuple[str, ...]
    call: ContractCall
    moments: Mapping[str, int] = field(default_factory=dict)
    again: bool = False


def submit(client: ChainClient, kept: Kept, title: str) -> Proposal:
    """Leave the bond, commit to the data: two transactions where the contract may not take the bond yet."""
    registry = client.submissions
    campaign = registry.campaign(kept.campaign)
    bond = campaign.terms.bond
    if client.token.allowance(kept.account, registry.address) < bond:
        return Proposal(
            kept.account,
            "Allow the bond",
            (
                f"You allow Hydra's submission contract to take {format_hydra(bond)} from your account, and no more.",
                "It is the bond for your data. The next transaction submits the data.",
            ),
            client.token.call("approve", registry.address, bond),
            again=True,
        )
    words = [
        f"You submit {kept.item_count} items from {kept.file} to campaign {kept.campaign}, “{title}”, "
        f"under {kept.licence}.",
        "Only a fingerprint of the data goes onto the chain now. Come back here to reveal the data in the time named "
        "below, and keep your node running then.",
    ]
    if bond:
        words.append(f"A bond of {format_hydra(bond)} leaves your account. It comes back with the reveal.")
    call = registry.call("commit", kept.campaign, kept.commitment)
    moments = {"reveal from": campaign.commit_end, "reveal until": campaign.reveal_end}
    return Proposal(kept.account, "Submit your data", tuple(words), call, moments)


def reveal(client: ChainClient, kept: Kept, number: int) -> Proposal:
    """Show what was committed to."""
    readers = "the validators who are drawn to score it" if kept.sealed else "anybody"
    words = (
        f"You reveal the {kept.item_count} items of submission {number}. From now on {readers} can read them.",
        "Your bond, if there was one, comes back at once. Keep the node running until the data is scored.",
    )
    return Proposal(
        kept.account,
        "Reveal your data",
        words,
        client.submissions.call("reveal", number, *kept.revealed, kept.salt),
    )


def claim(client: ChainClient, account: str, tree: RewardTree) -> Proposal:
    """Take what a job's newest root gives. Raises NothingToDoError."""
    reward = tree.reward_of(account)
    due = reward.cumulative - client.rewards.claimed(tree.job_id, account) if reward else 0
    if reward is None or due <= 0:
        raise NothingToDoError(f"job {tree.job_id} owes {account} nothing")
    call = client.rewards.call("claim", tree.job_id, account, reward.cumulative, reward.evidence, tree.proof(account))
    words = (f"You are paid {format_hydra(due)} for your part in job {tree.job_id}.",)
    return Proposal(account, "Claim your reward", words, call)


def offered(client: ChainClient, proposal: Proposal) -> dict[str, Any]:
    """The proposal as the page gets it, after a trial run on the newest state.

    Raises RevertedError when the chain would refuse it, InsufficientFundsError when the account cannot pay the fee.
    """
    call = proposal.call
    assert call.address is not None
    _result, gas = Simulation(client.rpc, proposal.account).run(call)
    price = int(client.rpc.request("eth_gasPrice"), 16)
    return {
        "title": proposal.title,
        "words": proposal.words,
        "moments": proposal.moments,
        "contract": call.title,
        "fee_wei": str(gas * price),
        "again": proposal.again,
        "chain_id": client.rpc.chain_id,
        "transaction": {
            "from": proposal.account,
            "to": call.address,
            "data": f"0x{call.data.hex()}",
            "gas": hex(gas),
        },
    }

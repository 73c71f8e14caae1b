"""The Money page: local accounts, job escrows and payments."""

from __future__ import annotations

from typing import Any

from hydra_node.chain.enums import Kind, Role
from hydra_node.dashboard.snapshot import Balances, Snapshot

MAX_PAYMENTS = 30


def page(snapshot: Snapshot) -> dict[str, Any]:
    """Return the accounts, and the jobs and payments newest first."""
    return {
        "accounts": [_account(snapshot, account, balances) for account, balances in snapshot.balances.items()],
        "jobs": [
            {
                "number": number,
                "kind": "campaign" if job.kind == Kind.CAMPAIGN else "training",
                "deposited_wei": str(job.deposited),
                "paid_wei": str(job.paid),
                "reserved_wei": str(job.reserved),
                "refunded_wei": str(job.refunded),
                "left_wei": str(job.deposited - job.paid - job.reserved - job.refunded),
            }
            for number, job in sorted(snapshot.projection.jobs.items(), reverse=True)
        ],
        "payments": [
            {
                "at": event.timestamp,
                "job": event.args["jobId"],
                "name": snapshot.name(event.args["account"]),
                "account": event.args["account"],
                "amount_wei": str(event.args["amount"]),
                "transaction": event.tx_hash.hex(),
            }
            for event in reversed(snapshot.history.find("Claimed", "RewardsDistributor")[-MAX_PAYMENTS:])
        ],
    }


def _account(snapshot: Snapshot, account: str, balances: Balances) -> dict[str, Any]:
    stakes = {role.name.lower(): snapshot.projection.stake(role, account) for role in Role}
    claimed = {job: amount for (job, owner), amount in snapshot.projection.claimed.items() if owner == account}
    return {
        "name": snapshot.wallets.get(account, "your browser's wallet"),
        "account": account,
        "in_browser": account == snapshot.account,
        "tokens_wei": str(balances.tokens),
        "gas_wei": str(balances.gas),
        "stakes": {role: str(stake.active) for role, stake in stakes.items() if stake.active},
        "thawing_wei": str(sum(stake.thawing for stake in stakes.values())),
        "earned_wei": str(sum(claimed.values())),
        "claims": [
            {"job": job, "amount_wei": str(amount), "active_at": snapshot.projection.rewards[job].active_at}
            for job in snapshot.projection.rewards
            if (amount := _due(snapshot, job, account) - claimed.get(job, 0)) > 0
        ],
    }


def _due(snapshot: Snapshot, job: int, account: str) -> int:
    tree = snapshot.rewards(job)
    reward = tree.reward_of(account) if tree else None
    return reward.cumulative if reward else 0

"""The Money page: local accounts, job escrows and payments."""

from __future__ import annotations

from typing import Any

from hydra_node.chain.bindings.events import Claimed, JobEnded
from hydra_node.chain.enums import Role
from hydra_node.compute.spec import job_title
from hydra_node.web.dashboard.pages.data import policy_of
from hydra_node.web.dashboard.pages.training import spec_of
from hydra_node.web.dashboard.snapshot import Balances, Snapshot

MAX_JOBS, MAX_PAYMENTS = 50, 30


def page(snapshot: Snapshot) -> dict[str, Any]:
    """Return the accounts, and the jobs and payments newest first."""
    return {
        "accounts": [_account(snapshot, account, balances) for account, balances in snapshot.balances.items()],
        "jobs": [
            _titled_escrow(snapshot, number) for number in sorted(snapshot.projection.jobs, reverse=True)[:MAX_JOBS]
        ],
        "payments": [
            {
                "at": event.timestamp,
                "job": event.job_id,
                "name": snapshot.name(event.account),
                "account": event.account,
                "amount_wei": event.amount,
                "transaction": event.tx_hash.hex(),
            }
            for event in reversed(snapshot.history.find(Claimed)[-MAX_PAYMENTS:])
        ],
    }


def escrow(snapshot: Snapshot, number: int) -> dict[str, Any]:
    """Split a job's reward into what was paid, awarded, spent on fees, refunded and left."""
    job, result = snapshot.projection.jobs[number], snapshot.projection.rewards.get(number)
    awarded = result.total if result else 0
    paid = sum(amount for (key, _), amount in snapshot.projection.claimed.items() if key == number)
    refunded = snapshot.history.find(JobEnded, job_id=number)[0].refund if job.ended_at else 0
    rest = job.reward - awarded - refunded
    fee = rest if job.ended_at else job.validator_fee
    return {
        "number": number,
        "kind": job.kind.name.lower(),
        "deposited_wei": str(job.reward),
        "paid_wei": str(paid),
        "reserved_wei": str(awarded - paid),
        "fee_wei": str(fee),
        "refunded_wei": str(refunded),
        "left_wei": str(rest - fee),
    }


def _titled_escrow(snapshot: Snapshot, number: int) -> dict[str, Any]:
    if number in snapshot.projection.trainings:
        spec = spec_of(snapshot, number)
        title = job_title(spec) if spec else None
    else:
        policy = policy_of(snapshot, number)
        title = policy.title if policy else None
    return escrow(snapshot, number) | {"title": title}


def _account(snapshot: Snapshot, account: str, balances: Balances) -> dict[str, Any]:
    stakes = {role.name.lower(): snapshot.projection.stake(role, account) for role in Role}
    claimed = {job: amount for (job, owner), amount in snapshot.projection.claimed.items() if owner == account}
    return {
        "name": snapshot.name(account),
        "account": account,
        "tokens_wei": str(balances.tokens),
        "gas_wei": str(balances.gas),
        "stakes": {role: str(stake.active) for role, stake in stakes.items() if stake.active},
        "thawing_wei": str(sum(stake.thawing for stake in stakes.values())),
        "earned_wei": str(sum(claimed.values())),
        "claims": [
            {"job": job, "amount_wei": str(amount)}
            for job in snapshot.projection.rewards
            if (amount := claimable(snapshot, job, account)) > 0
        ],
    }


def claimable(snapshot: Snapshot, job: int, account: str) -> int:
    """Return the wei that an account can claim from a job, as far as its rewards are known."""
    tree = snapshot.rewards(job)
    reward = tree.reward_of(account) if tree else None
    return reward.cumulative - snapshot.projection.claimed.get((job, account), 0) if reward else 0

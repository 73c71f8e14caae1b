"""The Training page: learning curves, trainers and audit results."""

from __future__ import annotations

from typing import Any

from hydra_node.dashboard.pages.phases import phase_of
from hydra_node.dashboard.progress import Progress
from hydra_node.dashboard.snapshot import Snapshot

MAX_JOBS = 20


def page(snapshot: Snapshot) -> dict[str, Any]:
    """Return the latest training jobs, newest first."""
    numbers = sorted(snapshot.projection.trainings, reverse=True)
    return {"jobs": [_job(snapshot, number) for number in numbers[:MAX_JOBS]]}


def _job(snapshot: Snapshot, number: int) -> dict[str, Any]:
    job, terms = snapshot.projection.jobs[number], snapshot.projection.trainings[number]
    settled = snapshot.history.find("RoundSettled", jobId=number)
    return {
        "number": number,
        **phase_of(snapshot, number),
        "reward_wei": str(job.reward),
        "rate_wei": str(terms.rate_per_sample),
        "stake_wei": str(terms.stake),
        "steps": terms.steps,
        "trainers": _trainers(snapshot, number),
        "rounds": [
            {"round": event.args["round"], "at": event.timestamp, "total_wei": str(event.args["result"].total)}
            for event in settled
        ],
        "seen_here": [_progress(each) for each in snapshot.progress if each.job == number],
    }


def _trainers(snapshot: Snapshot, number: int) -> list[dict[str, Any]]:
    banned = {
        event.args["trainer"]: event.args["slashed"] for event in snapshot.history.find("TrainerBanned", jobId=number)
    }
    tree = snapshot.rewards(number)
    trainers = []
    for account in dict.fromkeys(each.args["trainer"] for each in snapshot.history.find("TrainerJoined", jobId=number)):
        reward = tree.reward_of(account) if tree else None
        trainers.append(
            {
                "name": snapshot.name(account),
                "account": account,
                "mine": snapshot.is_mine(account),
                "earned_wei": str(reward.cumulative) if reward else "0",
                "slashed_wei": str(banned[account]) if account in banned else None,
            }
        )
    return trainers


def _progress(progress: Progress) -> dict[str, Any]:
    steps = progress.steps
    return {
        "node": progress.node,
        "steps": [step.step for step in steps],
        "loss": [step.loss for step in steps],
        "accuracy": [step.accuracy for step in steps],
        "samples_per_s": [step.samples_per_s for step in steps],
    }

"""The activity feed: human-readable descriptions of contract events."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from itertools import islice
from typing import Any

from hydra_node.chain.amounts import WEI_PER_HYDRA
from hydra_node.chain.contracts.phases import display_name
from hydra_node.chain.enums import Kind, Role, State
from hydra_node.chain.events.logs import Event
from hydra_node.dashboard.snapshot import Snapshot

Formatter = Callable[[Snapshot, Mapping[str, Any]], str]


def recent_activity(snapshot: Snapshot, limit: int) -> list[dict[str, Any]]:
    """Return up to `limit` entries, newest first, each with a timestamp, a description and the related page."""
    return list(islice(_entries(snapshot), limit))


def _entries(snapshot: Snapshot) -> Iterator[dict[str, Any]]:
    for event in reversed(snapshot.history.all()):
        if (found := _FORMATTERS.get((event.contract, event.name))) is not None:
            page, describe = found
            if text := describe(snapshot, event.args):
                yield {"at": event.timestamp, "text": text, "page": page, "id": _event_id(event)}


def _event_id(event: Event) -> str:
    return f"{event.block}-{event.log_index}"


def tokens(wei: int) -> str:
    """Format an amount in HYDRA with at most two decimals."""
    hundredths = round(wei * 100 / WEI_PER_HYDRA)
    return f"{hundredths / 100:,.2f}".rstrip("0").rstrip(".") + " HYDRA"


def _job(snapshot: Snapshot, number: int) -> str:
    job = snapshot.projection.jobs.get(number)
    return display_name(job.kind if job else Kind.TRAINING, number)


def _opened(snapshot: Snapshot, args: Mapping[str, Any]) -> str:
    what = "a data campaign" if args["kind"] == Kind.CAMPAIGN else "a training job"
    return f"{snapshot.name(args['sponsor'])} opened {what} (ID {args['jobId']}) with {tokens(args['amount'])}"


def _ended(snapshot: Snapshot, args: Mapping[str, Any]) -> str:
    job = _job(snapshot, args["jobId"]).capitalize()
    return {State.SETTLED: f"{job} is settled", State.REFUNDED: f"{job} ended without a result"}.get(args["state"], "")


def _slashed(snapshot: Snapshot, args: Mapping[str, Any]) -> str:
    role = Role(args["role"]).name.lower()
    return f"{snapshot.name(args['operator'])} was slashed {tokens(args['amount'])} as {role}"


def _staked(snapshot: Snapshot, args: Mapping[str, Any]) -> str:
    role = Role(args["role"]).name.lower()
    return f"{snapshot.name(args['operator'])} staked {tokens(args['amount'])} as {role}"


_FORMATTERS: Mapping[tuple[str, str], tuple[str, Formatter]] = {
    ("JobEscrow", "JobOpened"): ("money", _opened),
    ("JobEscrow", "StateChanged"): ("overview", _ended),
    ("JobEscrow", "Refunded"): (
        "money",
        lambda snapshot, args: (
            f"{tokens(args['amount'])} of {_job(snapshot, args['jobId'])} was refunded to its sponsor"
        ),
    ),
    ("SubmissionRegistry", "Committed"): (
        "data",
        lambda snapshot, args: f"{snapshot.name(args['contributor'])} committed to data for campaign {args['jobId']}",
    ),
    ("SubmissionRegistry", "Revealed"): (
        "data",
        lambda snapshot, args: (
            f"{snapshot.name(args['contributor'])} revealed {args['itemCount']} items for campaign {args['jobId']}"
        ),
    ),
    ("SubmissionRegistry", "Revoked"): (
        "data",
        lambda snapshot, args: f"{snapshot.name(args['contributor'])} revoked submission {args['submissionId']}",
    ),
    ("QualityRounds", "RoundOpened"): (
        "data",
        lambda _, args: f"{len(args['committee'])} validators started scoring campaign {args['jobId']}",
    ),
    ("QualityRounds", "Tallied"): (
        "data",
        lambda _, args: f"The validators agreed on campaign {args['jobId']}: {tokens(args['total'])} for its data",
    ),
    ("QualityRounds", "Failed"): (
        "data",
        lambda _, args: f"The validators did not agree on campaign {args['jobId']}",
    ),
    ("TrainingRegistry", "TrainerJoined"): (
        "training",
        lambda snapshot, args: f"{snapshot.name(args['trainer'])} joined training job {args['jobId']}",
    ),
    ("TrainingRegistry", "RoundSettled"): (
        "training",
        lambda _, args: f"Round {args['round']} of job {args['jobId']} was audited and settled",
    ),
    ("TrainingRegistry", "TrainerBanned"): (
        "training",
        lambda snapshot, args: (
            f"{snapshot.name(args['trainer'])} was banned from job {args['jobId']} for invalid gradients"
        ),
    ),
    ("StakeManager", "Staked"): ("money", _staked),
    ("StakeManager", "Slashed"): ("money", _slashed),
    ("RewardsDistributor", "Claimed"): (
        "money",
        lambda snapshot, args: f"{snapshot.name(args['account'])} was paid {tokens(args['amount'])}",
    ),
    ("DisputeManager", "Challenged"): (
        "overview",
        lambda snapshot, args: (
            f"{snapshot.name(args['challenger'])} disputes the result of {_job(snapshot, args['jobId'])}"
        ),
    ),
}

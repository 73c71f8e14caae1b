"""What has happened, in sentences."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any

from hydra_node.chain.amounts import WEI_PER_HYDRA
from hydra_node.chain.contracts.phases import name_of
from hydra_node.chain.enums import Kind, Role, State
from hydra_node.chain.events.logs import Event
from hydra_node.dashboard.snapshot import Snapshot

Sentence = Callable[[Snapshot, Mapping[str, Any]], str]


def story(seen: Snapshot, most: int) -> list[dict[str, Any]]:
    """The newest happenings first, at most `most`: when, what, and on which page there is more."""
    told = _told(seen)
    return [happening for _, happening in zip(range(most), told, strict=False)]


def _told(seen: Snapshot) -> Iterator[dict[str, Any]]:
    for event in reversed(seen.history.all()):
        if (found := _SENTENCES.get((event.contract, event.name))) is not None:
            page, sentence = found
            if text := sentence(seen, event.args):
                yield {"at": event.timestamp, "text": text, "page": page, "id": _identity(event)}


def _identity(event: Event) -> str:
    return f"{event.block}-{event.log_index}"


def tokens(wei: int) -> str:
    """An amount within a sentence, to the hundredth."""
    hundredths = round(wei * 100 / WEI_PER_HYDRA)
    return f"{hundredths / 100:,.2f}".rstrip("0").rstrip(".") + " HYDRA"


def _job(seen: Snapshot, number: int) -> str:
    job = seen.books.jobs.get(number)
    return name_of(job.kind if job else Kind.TRAINING, number)


def _opened(seen: Snapshot, args: Mapping[str, Any]) -> str:
    what = "a data campaign" if args["kind"] == Kind.CAMPAIGN else "a training job"
    return f"{seen.name(args['sponsor'])} opened {what}, number {args['jobId']}, with {tokens(args['amount'])}"


def _ended(seen: Snapshot, args: Mapping[str, Any]) -> str:
    job = _job(seen, args["jobId"]).capitalize()
    return {State.SETTLED: f"{job} is settled", State.REFUNDED: f"{job} ended without a result"}.get(args["state"], "")


def _slashed(seen: Snapshot, args: Mapping[str, Any]) -> str:
    role = Role(args["role"]).name.lower()
    return f"{seen.name(args['operator'])} lost {tokens(args['amount'])} of stake as {role}"


def _staked(seen: Snapshot, args: Mapping[str, Any]) -> str:
    role = Role(args["role"]).name.lower()
    return f"{seen.name(args['operator'])} staked {tokens(args['amount'])} as {role}"


_SENTENCES: Mapping[tuple[str, str], tuple[str, Sentence]] = {
    ("JobEscrow", "JobOpened"): ("money", _opened),
    ("JobEscrow", "StateChanged"): ("overview", _ended),
    ("JobEscrow", "Refunded"): (
        "money",
        lambda seen, args: f"{tokens(args['amount'])} of {_job(seen, args['jobId'])} went back to its sponsor",
    ),
    ("SubmissionRegistry", "Committed"): (
        "data",
        lambda seen, args: f"{seen.name(args['contributor'])} committed to data for campaign {args['jobId']}",
    ),
    ("SubmissionRegistry", "Revealed"): (
        "data",
        lambda seen, args: (
            f"{seen.name(args['contributor'])} revealed {args['itemCount']} items for campaign {args['jobId']}"
        ),
    ),
    ("SubmissionRegistry", "Revoked"): (
        "data",
        lambda seen, args: f"{seen.name(args['contributor'])} took submission {args['submissionId']} back",
    ),
    ("QualityRounds", "RoundOpened"): (
        "data",
        lambda _, args: f"{len(args['committee'])} validators began to score campaign {args['jobId']}",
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
        lambda seen, args: f"{seen.name(args['trainer'])} joined the training of job {args['jobId']}",
    ),
    ("TrainingRegistry", "RoundSettled"): (
        "training",
        lambda _, args: f"Round {args['round']} of job {args['jobId']} was audited and settled",
    ),
    ("TrainingRegistry", "TrainerBanned"): (
        "training",
        lambda seen, args: f"{seen.name(args['trainer'])} was caught with false gradients in job {args['jobId']}",
    ),
    ("StakeManager", "Staked"): ("money", _staked),
    ("StakeManager", "Slashed"): ("money", _slashed),
    ("RewardsDistributor", "Claimed"): (
        "money",
        lambda seen, args: f"{seen.name(args['account'])} was paid {tokens(args['amount'])}",
    ),
    ("DisputeManager", "Challenged"): (
        "overview",
        lambda seen, args: f"{seen.name(args['challenger'])} disputes the result of {_job(seen, args['jobId'])}",
    ),
}

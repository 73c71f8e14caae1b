"""The activity feed: human-readable descriptions of contract events."""

from __future__ import annotations

from enum import Enum
from itertools import islice
from typing import Any

from hydra_node.chain.amounts import describe_hydra
from hydra_node.chain.contracts.lifecycle import opening
from hydra_node.chain.contracts.phases import display_name
from hydra_node.chain.events.logs import Event
from hydra_node.dashboard.snapshot import Snapshot

_TEMPLATES = {
    "JobOpened": "{sponsor} opened {job} with {reward}",
    "JobEnded": "{sponsor} was refunded {refund} at the end of {job}",
    "Accepted": "{validator} joined the committee of {job}",
    "Declined": "{validator} declined {job}",
    "Committed": "{contributor} committed to data for {job}",
    "Revealed": "{contributor} revealed {itemCount} items for {job}",
    "Revoked": "{contributor} revoked submission {submissionId}",
    "TrainerJoined": "{trainer} joined {job}",
    "TrainerBanned": "{trainer} was banned from {job} for cheating",
    "RoundOpened": "Validators opened round {round} of {job}",
    "ResultProposed": "The committee agreed on round {round} of {job}",
    "Appealed": "{challenger} appealed round {round} of {job}",
    "AppealDecided": "The jury reviewed round {round} of {job}: {review}",
    "RoundSettled": "Round {round} of {job} is final",
    "RoundFailed": "Validators reached no result in round {round} of {job}",
    "Staked": "{operator} staked {amount} as {role}",
    "Slashed": "{operator} was slashed {amount} as {role}",
    "Claimed": "{account} was paid {amount}",
}
_ROUTINE = {
    "RecordPosted": "{trainer} posted steps {firstStep} to {lastStep}",
    "Attested": "{validator} attested posted steps",
    "TrainerLeft": "{trainer} left",
    "FeePaid": "A fee of {amount} went to {account}",
}
"""Events that only a job's own page lists."""
MAX_TRANSACTIONS = 200
_ACCOUNTS = {"sponsor", "validator", "contributor", "trainer", "challenger", "operator", "account"}


def recent_activity(snapshot: Snapshot, limit: int) -> list[dict[str, Any]]:
    """Return up to `limit` entries, newest first, each with a timestamp and a description."""
    events = (event for event in reversed(snapshot.history.all()) if event.name in _TEMPLATES)
    return [{"at": event.timestamp, "text": _describe(snapshot, event)} for event in islice(events, limit)]


def transactions(snapshot: Snapshot, number: int) -> list[dict[str, Any]]:
    """Return a job's latest transactions, newest first, each with the descriptions of its first events."""
    found: dict[bytes, dict[str, Any]] = {}
    updates = snapshot.history.find("JobUpdated", jobId=number)
    canceled = next((event for event in updates if event.args["job"].cancelled_at), None)
    for event in reversed(snapshot.history.all()):
        if event.args.get("jobId") == number and (
            event.name in _TEMPLATES or event.name in _ROUTINE or event is canceled
        ):
            if event.tx_hash not in found and len(found) == MAX_TRANSACTIONS:
                break
            row = found.setdefault(
                event.tx_hash, {"at": event.timestamp, "hash": f"0x{event.tx_hash.hex()}", "texts": []}
            )
            row["texts"] = [
                "The sponsor canceled" if event is canceled else _describe(snapshot, event),
                *row["texts"][:7],
            ]
    return list(found.values())


def _describe(snapshot: Snapshot, event: Event) -> str:
    args = event.args
    fields = {name: value.name.lower() if isinstance(value, Enum) else value for name, value in args.items()}
    fields |= {name: snapshot.name(args[name]) for name in args.keys() & _ACCOUNTS}
    fields |= {name: describe_hydra(args[name]) for name in args.keys() & {"amount", "refund"}}
    # The history is shared, so it can be newer than the projection.
    if "jobId" in args:
        opened = opening(snapshot.history, args["jobId"]).args
        fields |= {"job": display_name(opened["kind"], args["jobId"]), "reward": describe_hydra(opened["terms"].reward)}
    return (_TEMPLATES | _ROUTINE)[event.name].format_map(fields)

"""A job's transactions, described in words."""

from __future__ import annotations

import dataclasses
from enum import Enum
from typing import Any

from hydra_node.chain.bindings import events
from hydra_node.chain.contracts.lifecycle import opening
from hydra_node.chain.contracts.phases import display_name
from hydra_node.chain.events.base import Event, JobEvent
from hydra_node.web.dashboard.snapshot import Snapshot

_TEMPLATES: dict[type[Event], str] = {
    events.JobOpened: "{sponsor} opened {job} with {reward}",
    events.JobEnded: "{sponsor} was refunded {refund} at the end of {job}",
    events.Accepted: "{validator} joined the committee of {job}",
    events.Declined: "{validator} declined {job}",
    events.Committed: "{contributor} committed to data for {job}",
    events.Revealed: "{contributor} revealed {item_count} items for {job}",
    events.Revoked: "{contributor} revoked submission {submission_id}",
    events.TrainerJoined: "{trainer} joined {job}",
    events.Restarted: "Validators began attempt {number} of {job}",
    events.Accused: "{accuser} accused a step of {job}",
    events.BondForfeited: "{accuser} lost a bond of {amount} for a wrong accusation",
    events.AccuserRewarded: "{accuser} earned {amount} for an accusation",
    events.TrainerBanned: "{trainer} was banned from {job} for cheating",
    events.RoundOpened: "Validators opened round {round} of {job}",
    events.ResultProposed: "The committee agreed on round {round} of {job}",
    events.Appealed: "{challenger} appealed round {round} of {job}",
    events.AppealDecided: "The jury reviewed round {round} of {job}: {review}",
    events.RoundSettled: "Round {round} of {job} is final",
    events.RoundFailed: "Validators reached no result in round {round} of {job}",
    events.Slashed: "{operator} was slashed {amount} as {role}",
    events.Claimed: "{account} was paid {amount}",
    events.Certified: "Validators certified a segment",
    events.TrainerLeft: "{trainer} left",
    events.FeePaid: "A fee of {amount} went to {account}",
}
MAX_TRANSACTIONS = 200
_ACCOUNTS = {"sponsor", "validator", "contributor", "trainer", "challenger", "accuser", "operator", "account"}


def transactions(snapshot: Snapshot, number: int) -> list[dict[str, Any]]:
    """Return a job's latest transactions, newest first, each with the descriptions of its first events."""
    found: dict[bytes, dict[str, Any]] = {}
    updates = snapshot.history.find(events.JobUpdated, job_id=number)
    canceled = next((event for event in updates if event.job.cancelled_at), None)
    for event in reversed(snapshot.history.all()):
        if isinstance(event, JobEvent) and event.job_id == number and (type(event) in _TEMPLATES or event is canceled):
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
    args = {field.name: getattr(event, field.name) for field in dataclasses.fields(event)}
    fields = {name: value.name.lower() if isinstance(value, Enum) else value for name, value in args.items()}
    fields |= {name: snapshot.name(args[name]) for name in args.keys() & _ACCOUNTS}
    fields |= {name: snapshot.currency.describe(args[name]) for name in args.keys() & {"amount", "refund"}}
    # The history is shared, so it can be newer than the projection.
    if isinstance(event, JobEvent):
        opened = opening(snapshot.history, event.job_id)
        fields |= {
            "job": display_name(opened.kind, event.job_id),
            "reward": snapshot.currency.describe(opened.terms.reward),
        }
    return _TEMPLATES[type(event)].format_map(fields)

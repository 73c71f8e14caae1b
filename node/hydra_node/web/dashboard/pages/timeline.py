"""Each trainer's share of a job's work over time, and the events that explain it."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from enum import StrEnum
from itertools import pairwise
from typing import Any, NamedTuple

from hydra_node.chain.bindings.events import Accused
from hydra_node.protocol.jobs.accusation_outcome import outcome_of
from hydra_node.protocol.jobs.admission import enrollment
from hydra_node.protocol.jobs.head import head_of
from hydra_node.web.dashboard.pages.segments import Segment, Span
from hydra_node.web.dashboard.snapshot import Snapshot

MAX_BANDS = 7
"""Trainers with a color of their own. The rest share one."""
MAX_MARKS = 20
"""Of the latest departures, restarts and accusations, each."""


class MarkKind(StrEnum):
    AUDIT = "audit"
    DEPARTURE = "departure"
    ACCUSATION = "accusation"
    RESTART = "restart"


class Mark(NamedTuple):
    """Something that happened when `step` steps were done."""

    step: int
    kind: MarkKind
    text: str


def timeline(snapshot: Snapshot, number: int, segments: Sequence[Segment], inner_steps: int) -> dict[str, Any]:
    """Return the plot of a job's trainers.

    Args:
        snapshot: The chain's state.
        number: The job.
        segments: Some or all of its segments, in order.
        inner_steps: The steps that users count for each step on chain.

    Returns:
        The `edges` of the columns in users' steps, `bands` with a share from 0 to 1 for each column, and `marks`.
    """
    wallets = enrollment(snapshot.history.all(), number, snapshot.chain_id, snapshot.training_registry).wallets
    names = {peer: snapshot.name(wallet) for peer, wallet in wallets.items()}
    spans = [span for segment in segments for span in segment.spans]
    edges = [span.first_step for span in spans]
    if segments:
        edges.append(segments[-1].end)
    marks = [
        *(Mark(each.end, MarkKind.AUDIT, "Validators certified the steps up to here") for each in segments),
        *list(_departures(spans, names))[-MAX_MARKS:],
        *_accusations(snapshot, number),
        *list(_restarts(snapshot, number))[-MAX_MARKS:],
    ]
    marks.sort(key=lambda mark: mark.step)
    return {
        "edges": [step * inner_steps for step in edges],
        "bands": _bands(spans, names),
        "marks": [{"step": mark.step * inner_steps, "kind": mark.kind, "text": mark.text} for mark in marks],
    }


def _bands(spans: Sequence[Span], names: Mapping[str, str]) -> list[dict[str, Any]]:
    totals = sum((span.samples for span in spans), Counter[str]())
    largest = dict(totals.most_common(MAX_BANDS))
    # In the order of joining, so that a trainer keeps its color when it overtakes another.
    named = [peer for peer in names if peer in largest]
    bands = [_band(spans, names[peer], {peer}) for peer in named]
    others = totals.keys() - named
    if others:
        bands.append(_band(spans, f"{len(others)} more", others))
    return bands


def _band(spans: Sequence[Span], name: str, peers: set[str]) -> dict[str, Any]:
    shares = []
    for span in spans:
        own = sum(count for peer, count in span.samples.items() if peer in peers)
        shares.append(round(own / max(1, span.samples.total()), 4))
    return {"name": name, "shares": shares}


def _departures(spans: Sequence[Span], names: Mapping[str, str]) -> Iterator[Mark]:
    """Find departures in the records, because a trainer that crashes tells the chain nothing."""
    for span, following in pairwise(spans):
        for peer, step in span.last_seen.items():
            if peer in names and peer not in following.last_seen:
                yield Mark(step, MarkKind.DEPARTURE, f"{names[peer]} left")


def _accusations(snapshot: Snapshot, number: int) -> Iterator[Mark]:
    history = snapshot.history
    for accused in history.find(Accused, job_id=number)[-MAX_MARKS:]:
        text = f"An accusation by {snapshot.name(accused.accuser)} {outcome_of(history, accused)}"
        yield Mark(head_of(history, number, before=accused).step, MarkKind.ACCUSATION, text)


def _restarts(snapshot: Snapshot, number: int) -> Iterator[Mark]:
    for restart in head_of(snapshot.history, number).restarts[1:]:  # the first attempt is the start
        text = "Validators restarted the training"
        if restart.attempt.expelled:
            text += " and expelled " + ", ".join(map(snapshot.name, restart.attempt.expelled))
        yield Mark(restart.step, MarkKind.RESTART, text)

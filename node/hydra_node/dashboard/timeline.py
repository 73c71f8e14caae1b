"""Each trainer's share of a job's work over time, and the events that explain it. A long job is only sampled."""

import math
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any

from hydra_node import events
from hydra_node.allreduce.core.record import StepRecord
from hydra_node.chain.bindings.events import Accused, Certified
from hydra_node.dashboard.view import ChainView
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.protocol.campaigns.documents import FETCH_TIMEOUT
from hydra_node.protocol.curves import StepMetrics
from hydra_node.protocol.jobs.accusation_outcome import AccusationOutcome, outcome_of
from hydra_node.protocol.jobs.head import Certification, head_of
from hydra_node.protocol.jobs.registration import enrollment
from hydra_node.protocol.jobs.segments import fetch_segment

SPANS_PER_SEGMENT = 10
MAX_BANDS = 7
"""The most trainers that get a color of their own in the plot. The rest share one."""
MAX_MARKS = 20
"""How many of the latest departures, restarts and accusations the plot marks, for each of the three kinds."""


Mark = tuple[int, events.Event]
"""The number of steps that were done when something happened, and its event."""


@dataclass(frozen=True, slots=True)
class StepRange:
    """Consecutive steps, which are one column in the plot of the trainers' shares.

    Attributes:
        first_step: The number of steps before the range.
        samples: The number of samples that each peer computed.
        last_seen: For each member of the swarm, the number of steps that were done after its last one here.
    """

    first_step: int
    samples: Counter[str]
    last_seen: dict[str, int]


@dataclass(frozen=True, slots=True)
class SegmentSummary:
    """The summary of a certified segment, after which `end` steps were done."""

    end: int
    metrics: list[StepMetrics]
    spans: list[StepRange]


def sample_segments(view: ChainView, certifications: Sequence[Certification], limit: int) -> list[SegmentSummary]:
    """Start fetching the last segment and up to `limit` others, spread evenly. Return those that have arrived."""
    stride = 1
    while len(certifications) > stride * limit:
        stride *= 2  # which keeps half of the cached choice
    chosen = [*certifications[:-1:stride], *certifications[-1:]]
    loaded = [view.load(_read, certification) for certification in chosen]
    return [each.value for each in loaded if each.value]


def _read(ipfs: IpfsClient, certification: Certification) -> SegmentSummary:
    steps = fetch_segment(ipfs, certification, FETCH_TIMEOUT)
    metrics = [step.metrics() for step in steps]
    return SegmentSummary(certification.certificate.step, metrics, spans_of([step.record for step in steps]))


def spans_of(records: Sequence[StepRecord]) -> list[StepRange]:
    """Divide a segment's records into at most `SPANS_PER_SEGMENT` spans."""
    length = math.ceil(len(records) / SPANS_PER_SEGMENT)
    spans = []
    for start in range(0, len(records), length):
        samples = Counter[str]()
        last_seen: dict[str, int] = {}
        for record in records[start : start + length]:
            samples.update(dict(zip(record.contributors, record.samples, strict=True)))
            last_seen.update(dict.fromkeys(record.members, record.step + 1))
        spans.append(StepRange(records[start].step, samples, last_seen))
    return spans


def timeline(view: ChainView, number: int, segments: Sequence[SegmentSummary], inner_steps: int) -> dict[str, Any]:
    """Return the plot of a job's trainers.

    Args:
        view: The chain's state.
        number: The job's ID.
        segments: Some or all of the job's segments, in order.
        inner_steps: The steps that users count for each step on chain.

    Returns:
        The `edges` of the columns in users' steps, `bands` with a share from 0 to 1 for each column, and `marks`.
    """
    wallets = enrollment(view.history, number, view.chain_id, view.training_registry).wallets
    names = {peer: view.name(wallet) for peer, wallet in wallets.items()}
    spans = [span for segment in segments for span in segment.spans]
    edges = [span.first_step for span in spans]
    if segments:
        edges.append(segments[-1].end)
    marks = [
        *((each.end, events.Progress("Validators certified the steps up to here", each.end)) for each in segments),
        *list(_departures(spans, names))[-MAX_MARKS:],
        *_accusations(view, number),
        *list(_restarts(view, number))[-MAX_MARKS:],
    ]
    marks.sort(key=lambda mark: mark[0])
    return {
        "edges": [step * inner_steps for step in edges],
        "bands": _bands(spans, names),
        "marks": [{"step": step * inner_steps, "kind": event.kind, "text": event.message} for step, event in marks],
    }


def _bands(spans: Sequence[StepRange], names: Mapping[str, str]) -> list[dict[str, Any]]:
    totals = sum((span.samples for span in spans), Counter[str]())
    largest = dict(totals.most_common(MAX_BANDS))
    # In the order of joining, so that a trainer keeps its color when it overtakes another.
    named = [peer for peer in names if peer in largest]
    bands = [_band(spans, names[peer], {peer}) for peer in named]
    others = totals.keys() - named
    if others:
        bands.append(_band(spans, f"{len(others)} more", others))
    return bands


def _band(spans: Sequence[StepRange], name: str, peers: set[str]) -> dict[str, Any]:
    shares = []
    for span in spans:
        own = sum(count for peer, count in span.samples.items() if peer in peers)
        shares.append(round(own / max(1, span.samples.total()), 4))
    return {"name": name, "shares": shares}


def _departures(spans: Sequence[StepRange], names: Mapping[str, str]) -> Iterator[Mark]:
    """Find departures in the records, because a trainer that crashes tells the chain nothing."""
    for span, following in pairwise(spans):
        for peer, step in span.last_seen.items():
            if peer in names and peer not in following.last_seen:
                yield step, events.Notice(f"{names[peer]} left", events.Topic.LEFT)


def _accusations(view: ChainView, number: int) -> Iterator[Mark]:
    history = view.history
    for accused in history.find(Accused, job_id=number)[-MAX_MARKS:]:
        certified = history.latest(Certified, before=accused, job_id=number)
        step = certified.certificate.step if certified else 0
        outcome = outcome_of(history, accused)
        text = f"An accusation by {view.name(accused.accuser)} {outcome}"
        topic = events.Topic.ACCUSED if outcome is AccusationOutcome.OPEN else events.Topic.JUDGED
        yield step, events.Notice(text, topic)


def _restarts(view: ChainView, number: int) -> Iterator[Mark]:
    restarts = head_of(view.history, number).restarts[1:]  # the first launch is the start
    for restart in restarts:
        text = "Validators restarted the training"
        if restart.launch.expelled:
            text += " and expelled " + ", ".join(map(view.name, restart.launch.expelled))
        yield restart.step, events.Notice(text, events.Topic.LAUNCH)

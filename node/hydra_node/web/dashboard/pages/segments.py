"""What the plots need from a job's certified segments. Of a long job, only a sample is read."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

from hydra_node.allreduce.core.record import StepRecord
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.protocol.campaigns.documents import FETCH_TIMEOUT
from hydra_node.protocol.curves import StepMetrics
from hydra_node.protocol.jobs.head import Certification
from hydra_node.protocol.jobs.segments import fetch_segment
from hydra_node.web.dashboard.snapshot import Snapshot

SPANS_PER_SEGMENT = 10


@dataclass(frozen=True, slots=True)
class Span:
    """Consecutive steps, which are one column in the plot of the trainers' shares.

    Attributes:
        first_step: The number of steps before the span.
        samples: What each peer computed.
        last_seen: For each member of the swarm, the number of steps that were done after its last one here.
    """

    first_step: int
    samples: Counter[str]
    last_seen: dict[str, int]


@dataclass(frozen=True, slots=True)
class Segment:
    """The summary of a certified segment, after which `end` steps were done."""

    end: int
    metrics: list[StepMetrics]
    spans: list[Span]


def sample(snapshot: Snapshot, certifications: Sequence[Certification], limit: int) -> list[Segment]:
    """Start fetching the last segment and up to `limit` others, spread evenly. Return those that have arrived."""
    stride = 1
    while len(certifications) > stride * limit:
        stride *= 2  # which keeps half of the cached choice
    chosen = [*certifications[:-1:stride], *certifications[-1:]]
    loaded = [snapshot.load(_read, certification) for certification in chosen]
    return [each.value for each in loaded if each.value]


def _read(ipfs: IpfsClient, certification: Certification) -> Segment:
    steps = fetch_segment(ipfs, certification, FETCH_TIMEOUT)
    metrics = [step.metrics() for step in steps]
    return Segment(certification.certificate.step, metrics, spans_of([step.record for step in steps]))


def spans_of(records: Sequence[StepRecord]) -> list[Span]:
    """Divide a segment's records into at most `SPANS_PER_SEGMENT` spans."""
    length = math.ceil(len(records) / SPANS_PER_SEGMENT)
    spans = []
    for start in range(0, len(records), length):
        samples = Counter[str]()
        last_seen: dict[str, int] = {}
        for record in records[start : start + length]:
            samples.update(dict(zip(record.contributors, record.samples, strict=True)))
            last_seen.update(dict.fromkeys(record.members, record.step + 1))
        spans.append(Span(records[start].step, samples, last_seen))
    return spans

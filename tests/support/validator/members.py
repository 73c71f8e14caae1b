"""The sans-IO parts of a committee member, for a job of 100 steps that each pay 100 wei and take a second to replay."""

from dataclasses import replace
from typing import Any

from hydra_node.chain.bindings.structs import TrainingTerms
from hydra_node.protocol.jobs.certification_timing import CommitteeTiming
from hydra_validator.audit.backlog import Backlog, ReplaySampler
from hydra_validator.audit.certifier import Certifier
from hydra_validator.audit.timing import AuditTiming
from tests.support.training.digits import digits_spec

STEPS = BATCH = 100
CLOCK = CommitteeTiming(certify_seconds=20, min_stall_seconds=60, accuse_seconds=2, link_speed=1e12)


def timing_of(audit_rate: float = 0.05, stake: int = 10**6, **changes: Any) -> AuditTiming:
    spec = digits_spec(steps=STEPS, global_batch=BATCH, audit_rate=audit_rate)
    timing = AuditTiming(
        spec, TrainingTerms(1, stake, STEPS, 2, seats=64), CLOCK, duration=10_000, window=600, samples_per_s=BATCH
    )
    return replace(timing, **changes)


def backlog_of(timing: AuditTiming, secret: bytes = b"secret") -> Backlog:
    return Backlog(ReplaySampler(timing.spec, timing.terms, 1.0, secret), timing)


def certifier_of(now: float = 0.0, **changes: Any) -> Certifier:
    timing = timing_of(**changes)
    return Certifier(timing, backlog_of(timing), now)

"""Estimates of a job's time, traffic and disk use, and the default split of its reward."""

import math
import shutil
from pathlib import Path
from typing import NamedTuple

from hydra_node.errors import HydraError
from hydra_node.training.config.deterrence import PERIOD_DRAWS
from hydra_node.training.config.spec import TrainingSpec, parameter_count

LAN_SPEED = 100e6  # bytes per second
PARAMETERS_PER_SECOND = 6e6  # that one process exchanges, hashes, stores and updates
AUDIT_BUDGET_PERCENT = 10
EXTRA_ROUNDS = 2  # validators are also paid for the rounds that late posts need
_WIRE_BYTES = {"fp32": 4, "bf16": 2, "int8": 1}
_BACKLOG_STEPS = 20  # by which posting and deletion typically lag behind training
_STATE_VECTORS = 8  # the resumable state and the pinned checkpoints


class InsufficientDiskError(HydraError):
    """The disk cannot hold a job's inputs and audit evidence."""


class Estimate(NamedTuple):
    """The needs of each trainer if `min_trainers` equal machines take part.

    Attributes:
        lan_seconds: Duration at LAN_SPEED, without settlement.
        slow_link_seconds: Duration at the spec's `min_link_speed`.
        download_bytes: Initial weights and data.
        upload_bytes: All-reduce and audit traffic.
        disk_bytes: Peak disk use.
    """

    lan_seconds: int
    slow_link_seconds: int
    download_bytes: int
    upload_bytes: int
    disk_bytes: int


def estimate(spec: TrainingSpec, samples_per_s: float, input_bytes: int, validators: int) -> Estimate:
    """Estimate a job's needs from one trainer's throughput and the size of the job's weights and data."""
    trainers, size = spec.min_trainers, parameter_count(spec)
    drawn = min(spec.steps, 2 * spec.audit_rate * spec.steps + PERIOD_DRAWS * rounds(spec)) if spec.audit_rate else 0
    # Reduce-scatter and all-gather each send (n - 1) / n of the vector. Validators fetch every step's result.
    reduced = spec.steps * _WIRE_BYTES[spec.codec] * size * 2 * (trainers - 1) / trainers
    upload = reduced + validators * (spec.steps / trainers + drawn) * 4 * size
    backlog = min(max(spec.round_steps, _BACKLOG_STEPS), spec.steps)
    disk = input_bytes + (spec.steps + drawn + 5 * backlog + _STATE_VECTORS) * 4 * size
    compute = spec.steps * (spec.global_batch / (samples_per_s * trainers) + size / PARAMETERS_PER_SECOND)
    durations = (compute + (upload + input_bytes) / speed for speed in (LAN_SPEED, spec.min_link_speed))
    return Estimate(*map(math.ceil, (*durations, input_bytes, upload, disk)))


def check_disk(spec: TrainingSpec, input_bytes: int, folder: Path) -> None:
    """Raise InsufficientDiskError unless `folder` has room for a trainer's files."""
    require_space(folder, estimate(spec, math.inf, input_bytes, 0).disk_bytes)


def require_space(folder: Path, needed: int) -> None:
    """Raise InsufficientDiskError unless `folder` has `needed` bytes free."""
    if needed > (free := shutil.disk_usage(folder).free):
        raise InsufficientDiskError(
            f"{folder} has {free / 1e9:,.1f} GB free",
            expected=f"{needed / 1e9:,.1f} GB for the job's model, data and audit evidence",
            remedy="free up space, choose another --data-dir, or choose a smaller job",
        )


def rounds(spec: TrainingSpec) -> int:
    """Return the number of segments that a trainer posts if it takes part in every step."""
    return math.ceil(spec.steps / spec.round_steps)


def audit_fees(spec: TrainingSpec, validators: int) -> int:
    """Return the maximum number of audit fees that a job pays."""
    return (rounds(spec) + EXTRA_ROUNDS) * validators


def split_reward(spec: TrainingSpec, reward: int, validators: int, audit_fee: int | None) -> tuple[int, int]:
    """Return a (rate per sample, audit fee) in wei that spends almost all of `reward`, keeping a given fee."""
    fees = audit_fees(spec, validators)
    audit_fee = audit_fee or _round_down(reward * AUDIT_BUDGET_PERCENT // 100 // fees)
    return _round_down((reward - fees * audit_fee) // (spec.steps * spec.global_batch)), audit_fee


def _round_down(wei: int) -> int:
    """Keep three significant digits; negative amounts become 0."""
    unit: int = 10 ** max(0, len(str(wei)) - 3)
    return max(0, wei - wei % unit)

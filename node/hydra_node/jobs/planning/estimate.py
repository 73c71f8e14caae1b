"""Estimates of a job's time, traffic and disk use, and its default window and pay."""

import math
import shutil
from pathlib import Path
from typing import NamedTuple

from hydra_node.chain.ceilings import check_job
from hydra_node.errors import HydraError
from hydra_node.jobs.planning.links import LATENCY_SECONDS
from hydra_node.training.config.deterrence import PERIOD_DRAWS
from hydra_node.training.config.spec import TrainingSpec, vector_format

LAN_SPEED = 100e6  # bytes per second
PARAMETERS_PER_SECOND = 6e6  # that one process exchanges, hashes, stores and updates
TIME_MARGIN = 4  # trainers and validators may be this much slower than the sponsor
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
    trainers, size, drawn = spec.min_trainers, spec.parameters, _drawn(spec)
    width = vector_format(spec).width
    # Reduce-scatter and all-gather each send (n - 1) / n of the vector. Validators fetch every step's result.
    upload = (spec.steps * 2 * (trainers - 1) / trainers + validators * (spec.steps / trainers + drawn)) * width
    disk = input_bytes + (spec.steps + drawn + 5 * _backlog(spec)) * width + _STATE_VECTORS * 4 * size
    compute = spec.steps * (spec.global_batch / (samples_per_s * trainers) + size / PARAMETERS_PER_SECOND)
    links = (LAN_SPEED, 0.0), (spec.min_link_speed, LATENCY_SECONDS)
    durations = (compute + (upload + input_bytes) / speed + spec.steps * latency for speed, latency in links)
    return Estimate(*map(math.ceil, (*durations, input_bytes, upload, disk)))


def audit_window(spec: TrainingSpec, samples_per_s: float, input_bytes: int = 0) -> int:
    """Return the seconds that a validator with this throughput needs for the longest phase of a vote.

    One round may have to replay the whole job. Evidence is prefetched, so only the inputs, a checkpoint and the
    latest steps remain to be downloaded.
    """
    size = input_bytes + _backlog(spec) * vector_format(spec).width + _STATE_VECTORS * 4 * spec.parameters
    return math.ceil(max(audit_seconds(spec, samples_per_s), size / spec.min_link_speed))


def audit_seconds(spec: TrainingSpec, samples_per_s: float) -> float:
    """Return the computation time of all of a job's audits."""
    samples = _drawn(spec) * spec.global_batch
    return samples / samples_per_s + spec.steps * spec.parameters / PARAMETERS_PER_SECOND


def with_margin(seconds: int, limit: int) -> int:
    """Return the time to allow for an estimate. The margin, but not the estimate, is cut to fit `limit`."""
    return max(seconds, min(TIME_MARGIN * seconds, limit))


def check_disk(spec: TrainingSpec, input_bytes: int, folder: Path) -> None:
    """Raise InsufficientDiskError unless `folder` has room for a trainer's files."""
    require_space(folder, estimate(spec, math.inf, input_bytes, 0).disk_bytes)


def check_ceilings(chain_id: int, spec: TrainingSpec, input_bytes: int = 0, working_bytes: int = 0) -> None:
    """Raise JobTooLargeError if auditing a job exceeds the ceilings.

    Args:
        chain_id: The chain on which the job runs.
        spec: The job.
        input_bytes: Size of its weights and dataset.
        working_bytes: The result of `profiler.working_bytes` for its program.
    """
    from hydra_node.training.engine.profiler import state_bytes  # imports the kernels

    memory = state_bytes(spec) + working_bytes
    disk = estimate(spec, math.inf, 2 * input_bytes, 0).disk_bytes
    check_job(chain_id, "choose a smaller model, --lora, shorter samples or fewer steps", memory=memory, disk=disk)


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
    return math.ceil(spec.steps / spec.segment_steps)


def sample_rate(spec: TrainingSpec, budget: int) -> int:
    """Return the pay per sample that spends almost all of `budget`, in wei with three significant digits."""
    wei = max(0, budget) // (spec.steps * spec.global_batch)
    unit: int = 10 ** max(0, len(str(wei)) - 3)
    return wei - wei % unit


def _drawn(spec: TrainingSpec) -> float:
    return min(spec.steps, 2 * spec.audit_rate * spec.steps + PERIOD_DRAWS * rounds(spec)) if spec.audit_rate else 0


def _backlog(spec: TrainingSpec) -> int:
    return min(max(spec.segment_steps, _BACKLOG_STEPS), spec.steps)

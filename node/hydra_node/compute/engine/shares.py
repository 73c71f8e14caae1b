"""Divide each step's samples among the trainers, by their reported speed and by how much computation each sample takes.

A job's manifest may list the padded length of each sample, from which the sample's cost is estimated without
downloading it. The sponsor writes that list, and nobody checks it, because it decides only which trainer gets which
samples. A false list slows the sponsor's own job. It can also give some trainers longer samples for the same pay per
sample, but the trainer that plans a step could do that anyway.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from typing import Self

import numpy as np

from hydra_node.allreduce.core.record import Ranges
from hydra_node.allreduce.core.workload import StepConstraints
from hydra_node.batching.arrays import FloatArray
from hydra_node.batching.packing import NOBODY, UNITS_PER_SAMPLE, StepSamples
from hydra_node.batching.planner import BatchPlanner
from hydra_node.batching.telemetry import Telemetry
from hydra_node.batching.water_filling import GlobalBatch
from hydra_node.compute.data.sampler import Sampler
from hydra_node.compute.data.sampler_state import MAX_PLANNED_RETRIES, SamplerState, count_positions, merge_ranges
from hydra_node.compute.data.samples import Samples, SampleSource
from hydra_node.compute.engine.manifest import ProgramLayout

_MAX_UNITS = 64 * UNITS_PER_SAMPLE
_COSTLY_PERCENTILE = 97  # most batches have such a sample


@dataclass(frozen=True)
class SampleCosts:
    """The estimated computation that each training sample of a job takes, so that long samples can be spread evenly.

    Create it with `of`. Costs are relative: an average sample costs `UNITS_PER_SAMPLE`.

    Attributes:
        units: The training split, with the cost of each sample as the tensor "units".
        sampler: The order in which the job trains on the split.
        costliest: How many times the cost of an average sample the costliest sample of a typical batch has.
    """

    units: SampleSource
    sampler: Sampler
    costliest: float

    @classmethod
    def of(cls, program: ProgramLayout) -> Self | None:
        """Estimate the cost of each of a job's samples, or return None if all samples are to count as equally costly.

        The result is None if the job's manifest does not list the samples' lengths, or if a step has more than
        MAX_PLANNED_RETRIES samples. Samples that are assigned by cost must be listed one by one in the step's record,
        instead of as a few ranges, and the size of that record is limited. In so large a step, each trainer gets a
        similar mix of long and short samples anyway.
        """
        spec, manifest = program.spec, program.manifest
        if not manifest.sample_buckets or spec.global_batch > MAX_PLANNED_RETRIES:
            return None
        by_bucket = np.array([(1 + program.gradient_operations(each.length)) / each.rows for each in manifest.buckets])
        operations = by_bucket[np.frombuffer(manifest.sample_buckets, np.uint8)]
        units = (UNITS_PER_SAMPLE * operations / operations.mean()).clip(1, _MAX_UNITS)
        train, _ = Samples({"units": units}).split(spec)
        costliest = float(np.percentile(units, _COSTLY_PERCENTILE)) / UNITS_PER_SAMPLE
        return cls(train, Sampler(spec.seed, len(train)), costliest)

    def at(self, ranges: Ranges) -> FloatArray:
        """Return the cost of the sample at each position in `ranges` of the job's shuffled order."""
        return self.units.draw(self.sampler, ranges).tensors["units"]


@dataclass(frozen=True, slots=True)
class SamplerPlanValidator(StepConstraints):
    """The rule by which members check a proposed training step: it may assign only samples that are still pending.

    Attributes:
        sampler_state: The job's progress through its samples before the step.
        lookahead: The most samples that a step may assign, which is the global batch size.
    """

    sampler_state: SamplerState = field(default_factory=SamplerState)
    lookahead: int = 0

    def after(self, ranges: Mapping[str, Ranges], contributors: Collection[str]) -> StepConstraints:
        return replace(self, sampler_state=self.sampler_state.after(ranges, contributors, self.lookahead))


class SamplePlanner:
    """Decides which samples each trainer computes in a step, so that all trainers finish at about the same time.

    Args:
        shares: The name of the batch policy: "equal", "waterfill" or "rl".
        global_batch: The samples of all trainers in one step.
        micro_batch: The samples that a trainer computes at once.
        costs: What each sample costs, if trainers should get shares of the work instead of shares of the samples.
    """

    def __init__(self, shares: str, global_batch: int, micro_batch: int = 1, costs: SampleCosts | None = None) -> None:
        self._shares = BatchPlanner(shares)
        self._batch = GlobalBatch(global_batch, micro_batch)
        self._costs = costs

    def plan(
        self, sampler_state: SamplerState, members: tuple[str, ...], telemetry: Mapping[str, Telemetry]
    ) -> dict[str, Ranges]:
        """Return the ranges of sample positions that each of the `members` computes next, given their timings."""
        if self._costs is None:
            return sampler_state.plan(self._shares.plan(self._batch, members, telemetry))
        (pending,) = sampler_state.plan({members[0]: self._batch.total}).values()
        positions = np.concatenate([np.arange(*part) for part in pending])
        missed_by = np.full(len(positions), NOBODY)
        for retry in sampler_state.retries:
            if retry.peer in members:
                missed_by[(retry.start <= positions) & (positions < retry.stop)] = members.index(retry.peer)
        owners = np.array(self._shares.assign(StepSamples(self._costs.at(pending), missed_by), members, telemetry))
        return {member: merge_ranges((at, at + 1) for at in positions[owners == member].tolist()) for member in members}

    def work(self, ranges: Ranges) -> int:
        """Return how much work the samples at the positions `ranges` are, so that a trainer's speed can be computed.

        A trainer reports this number as `Telemetry.samples`, together with the time that it took. It is the sum of the
        samples' estimated costs if those are known. Otherwise it is the number of samples, rounded up to whole
        micro-batches, since padding takes as long as real samples.
        """
        if self._costs is None:
            return int(self._batch.padded(np.array(count_positions(ranges))))
        return round(float(self._costs.at(ranges).sum()))

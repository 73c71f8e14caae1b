"""Partitioning of the global batch into local batches, based on the members' telemetry."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from typing import Self

import numpy as np

from hydra_node.allreduce.core.workload import StepConstraints
from hydra_node.batching.arrays import FloatArray
from hydra_node.batching.packing import NOBODY, UNITS_PER_SAMPLE, StepSamples
from hydra_node.batching.planner import BatchPlanner
from hydra_node.batching.telemetry import Telemetry
from hydra_node.batching.water_filling import GlobalBatch
from hydra_node.compute.data.sampler import Sampler
from hydra_node.compute.data.sampler_state import (
    MAX_PLANNED_RETRIES,
    Ranges,
    SamplerState,
    count_positions,
    merge_ranges,
)
from hydra_node.compute.data.samples import Samples, SampleSource
from hydra_node.compute.engine.manifest import ProgramLayout

_MAX_UNITS = 64 * UNITS_PER_SAMPLE
_COSTLY_PERCENTILE = 97  # most batches have such a sample


@dataclass(frozen=True)
class SampleCosts:
    """The work for a job's training samples, in the units of `batching.packing`. Create it with `of`.

    Attributes:
        units: The training split, with the work for each sample as the tensor "units".
        sampler: The order in which the job trains on the split.
        costliest: The work for the costliest sample of a typical batch, relative to that for an average sample.
    """

    units: SampleSource
    sampler: Sampler
    costliest: float

    @classmethod
    def of(cls, program: ProgramLayout) -> Self | None:
        """Return the costs of a program's samples, or None if its trainers' shares are counted in samples.

        Packing gives each sample a range of its own in a step's record, which has room for only so many. In a larger
        batch, long and short samples even out anyway.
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
        """Return the work for the sample at each of the sampler's positions in `ranges`, in order."""
        return self.units.draw(self.sampler, ranges).tensors["units"]


@dataclass(frozen=True, slots=True)
class SamplerPlanValidator(StepConstraints):
    """Checks that a plan assigns only pending positions, at most `lookahead` beyond the cursor."""

    sampler_state: SamplerState = field(default_factory=SamplerState)
    lookahead: int = 0

    def after(self, ranges: Mapping[str, Ranges], contributors: Collection[str]) -> StepConstraints:
        return replace(self, sampler_state=self.sampler_state.after(ranges, contributors, self.lookahead))


class SamplePlanner:
    """Assigns each step's samples to the members of a swarm.

    Args:
        shares: The name of the batch policy.
        global_batch: The samples of all members in one step.
        micro_batch: The samples that a member computes at once.
        costs: What each sample costs, if members should get shares of the work instead of shares of the samples.
    """

    def __init__(self, shares: str, global_batch: int, micro_batch: int = 1, costs: SampleCosts | None = None) -> None:
        self._shares = BatchPlanner(shares)
        self._batch = GlobalBatch(global_batch, micro_batch)
        self._costs = costs

    def plan(
        self, sampler_state: SamplerState, members: tuple[str, ...], telemetry: Mapping[str, Telemetry]
    ) -> dict[str, Ranges]:
        """Return the sampler's positions for each of the `members`, given the latest `telemetry` of each member."""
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
        """Return the `Telemetry.samples` of a local batch: its units of work, or else its samples with their padding.

        The samples that only fill the last micro-batch count, since they take as long as real ones.
        """
        if self._costs is None:
            return int(self._batch.padded(np.array(count_positions(ranges))))
        return round(float(self._costs.at(ranges).sum()))

"""Partitioning of the global batch into local batches, based on the members' telemetry."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace

import numpy as np

from hydra_node.allreduce.core.workload import StepConstraints
from hydra_node.batching.packing import NOBODY, Items
from hydra_node.batching.planner import BatchPlanner
from hydra_node.batching.telemetry import Telemetry
from hydra_node.batching.water_filling import Batch
from hydra_node.compute.data.sampler_state import Ranges, SamplerState, length, merged
from hydra_node.compute.engine.sample_costs import SampleCosts


@dataclass(frozen=True, slots=True)
class SamplerPlanValidator(StepConstraints):
    """Checks that a plan assigns only pending positions, at most `lookahead` beyond the cursor."""

    sampler_state: SamplerState = field(default_factory=SamplerState)
    lookahead: int = 0

    def after(self, ranges: Mapping[str, Ranges], contributors: Collection[str]) -> StepConstraints:
        return replace(self, sampler_state=self.sampler_state.after(ranges, contributors, self.lookahead))


class Planner:
    """Assigns each step's samples to the members of a swarm.

    Args:
        shares: The name of the batch policy.
        global_batch: The samples of all members in one step.
        micro_batch: The samples that a member computes at once.
        costs: What each sample costs, if members should get shares of the work instead of shares of the samples.
    """

    def __init__(self, shares: str, global_batch: int, micro_batch: int = 1, costs: SampleCosts | None = None) -> None:
        self._shares = BatchPlanner(shares)
        self._batch = Batch(global_batch, micro_batch)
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
        owners = np.array(self._shares.assign(Items(self._costs.at(pending), missed_by), members, telemetry))
        return {member: merged((at, at + 1) for at in positions[owners == member].tolist()) for member in members}

    def work(self, ranges: Ranges) -> int:
        """Return the `Telemetry.samples` of a local batch: its units of work, or else its samples with their padding.

        The samples that only fill the last micro-batch count, since they take as long as real ones.
        """
        if self._costs is None:
            return int(self._batch.padded(np.array(length(ranges))))
        return round(float(self._costs.at(ranges).sum()))

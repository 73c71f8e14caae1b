"""Partitioning of the global batch into local batches, based on the members' telemetry."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace

from hydra_node.allreduce.core.workload import StepConstraints
from hydra_node.batching.planner import BatchPlanner
from hydra_node.batching.telemetry import Telemetry
from hydra_node.batching.water_filling import Batch
from hydra_node.compute.data.sampler_state import Ranges, SamplerState


@dataclass(frozen=True, slots=True)
class SamplerPlanValidator(StepConstraints):
    """Checks that a plan assigns only pending positions, at most `lookahead` beyond the cursor."""

    sampler_state: SamplerState = field(default_factory=SamplerState)
    lookahead: int = 0

    def after(self, ranges: Mapping[str, Ranges], contributors: Collection[str]) -> StepConstraints:
        return replace(self, sampler_state=self.sampler_state.after(ranges, contributors, self.lookahead))


class Planner:
    """Assigns local batches using the named policy. The other arguments are those of `Batch`."""

    def __init__(self, shares: str, global_batch: int, micro_batch: int = 1) -> None:
        self._shares = BatchPlanner(shares)
        self._batch = Batch(global_batch, micro_batch)

    def plan(
        self, sampler_state: SamplerState, members: tuple[str, ...], telemetry: Mapping[str, Telemetry]
    ) -> dict[str, Ranges]:
        return sampler_state.plan(self._shares.plan(self._batch, members, telemetry))

"""How a leader cuts the next global batch: by a share policy and by what the members reported so far."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace

from hydra_node.batching.planner import SharePlanner
from hydra_node.batching.telemetry import Telemetry
from hydra_node.collective.protocol.workload import Outlook
from hydra_node.training.data.sampler_state import Ranges, SamplerState


@dataclass(frozen=True, slots=True)
class Queue(Outlook):
    """What a `ledger` has to give out, at most `ahead` positions beyond its cursor."""

    ledger: SamplerState = field(default_factory=SamplerState)
    ahead: int = 0

    def after(self, ranges: Mapping[str, Ranges], contributors: Collection[str]) -> Outlook:
        """See `collective.workload.Outlook`; raises InvalidPlanError."""
        return replace(self, ledger=self.ledger.after(ranges, contributors, self.ahead))


class Planner:
    """Cuts batches by the policy called `shares`.

    `expected` are the seconds that each member's share of the newest plan should take; empty before the first one.
    """

    def __init__(self, shares: str, global_batch: int) -> None:
        self.expected: dict[str, float] = {}
        self._shares = SharePlanner(shares)
        self._global_batch = global_batch

    def plan(
        self, ledger: SamplerState, members: tuple[str, ...], telemetry: Mapping[str, Telemetry]
    ) -> dict[str, Ranges]:
        """Positions for each member, from the head of the ledger's queue."""
        plan = self._shares.plan(self._global_batch, members, telemetry)
        self.expected = plan.seconds
        return ledger.plan(plan.shares)

"""Scores a campaign in sandboxes, so that a submission which breaks the scorer costs only its own contributor."""

import hashlib
import math
from dataclasses import dataclass, field
from functools import partial

from hydra_node.protocol.campaigns.capacity import Capacity
from hydra_node.system.sandbox.process import CouldNotCheckError
from hydra_validator.campaign import sandboxed
from hydra_validator.campaign.sandboxed import Setting, StoredSubmission
from hydra_validator.committee.workers import Workers
from hydra_validator.scoring.score import CampaignScore

TIME_MARGIN = 10  # a busy machine may take this many times the estimate


@dataclass(frozen=True, slots=True)
class Scoring:
    """The computations of one campaign, whose files must already be stored.

    Attributes:
        unscorable: The IDs of the submissions that crash or exhaust a sandbox even when they are scored alone.
    """

    workers: Workers
    job_id: int
    setting: Setting
    reference_items: int
    unscorable: set[int] = field(default_factory=set)
    _scorable: set[frozenset[int]] = field(default_factory=set)  # so that a retry does not score them again

    def capacity(self, submissions: int, items_each: int) -> Capacity:
        """Return the resources that this many submissions need."""
        policy = self.setting.policy
        sizes: dict[str, int] = {role: model.size for role, model in policy.models.items()}
        return Capacity(policy.item_schema, self.reference_items, submissions, items_each, sizes)

    async def rehearse(self) -> float:
        """Run `sandboxed.rehearse` as a trial. Raises its errors, or CouldNotCheckError."""
        needs = self.capacity(0, 0)
        limits = self.workers.limits(TIME_MARGIN * needs.compute_seconds, needs.memory_bytes)
        async with self.workers.trial(needs.memory_bytes):
            subject = f"the models and the reference of job {self.job_id}"
            return await self.workers.run(subject, partial(sandboxed.rehearse, self.setting), limits)

    async def score(self, submissions: list[StoredSubmission], seed: int) -> CampaignScore:
        """Score submissions together. Raises CouldNotCheckError, after it has updated `unscorable`."""
        try:
            return await self._score(submissions, seed)
        except CouldNotCheckError:
            suspects = [each for each in submissions if not each.fault]
            await self._isolate(suspects, seed)
            raise

    async def _isolate(self, suspects: list[StoredSubmission], seed: int) -> None:
        """Find the submissions that fail alone, by halving the groups that fail."""
        failed: set[int] = set()
        has_scored_any = False
        groups = [suspects]
        while groups:
            group = groups.pop()
            if len(group) <= 1:
                failed.update(each.id for each in group)
                continue
            middle = len(group) // 2
            for half in (group[:middle], group[middle:]):
                if await self._can_score(half, seed):
                    has_scored_any = True
                else:
                    groups.append(half)
        # Otherwise the cause may be the sponsor's inputs or this machine, for which no contributor must lose a bond.
        if has_scored_any:
            self.unscorable.update(failed)

    async def _can_score(self, submissions: list[StoredSubmission], seed: int) -> bool:
        ids = frozenset(each.id for each in submissions)
        if ids not in self._scorable:
            try:
                await self._score(submissions, seed)
            except CouldNotCheckError:
                return False
            self._scorable.add(ids)
        return True

    async def _score(self, submissions: list[StoredSubmission], seed: int) -> CampaignScore:
        ids = [each.id for each in submissions if not each.fault]
        subject = f"a set of submissions ({hashlib.sha256(str(ids).encode()).hexdigest()[:16]}) of job {self.job_id}"
        count = max(1, len(ids))
        needs = self.capacity(count, math.ceil(sum(each.item_count for each in submissions) / count))
        limits = self.workers.limits(TIME_MARGIN * needs.compute_seconds)
        async with self.workers.paid(needs.memory_bytes):
            return await self.workers.run(subject, partial(sandboxed.score, self.setting, submissions, seed), limits)

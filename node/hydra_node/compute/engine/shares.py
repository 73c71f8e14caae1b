"""Divide each step's samples among the trainers, by their reported speed and by how much computation each sample takes.

A job's manifest may list the padded length of each sample, from which the sample's cost is estimated without
downloading it. The sponsor writes that list, and nobody checks it, because it decides only which trainer gets which
samples. A false list slows the sponsor's own job. It can also give some trainers longer samples for the same pay per
sample, but the trainer that plans a step could do that anyway.

A trainer that has kept the frozen layers' result for a sample computes that sample faster, and so tends to get it again
in later passes. In the first pass, every member works out the same guess at the next step's shares. Each runs the
frozen layers for its own while the gradients are exchanged, and the leader prefers a plan that is close to that guess.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from typing import Self

import numpy as np

from hydra_node.allreduce.core.record import Ranges
from hydra_node.allreduce.core.workload import StepConstraints
from hydra_node.batching.arrays import FloatArray, IntArray
from hydra_node.batching.packing import NOBODY, UNITS_PER_SAMPLE, Packer, StepSamples
from hydra_node.batching.planner import BatchPlanner
from hydra_node.batching.telemetry import Telemetry
from hydra_node.batching.water_filling import GlobalBatch
from hydra_node.compute.data.sampler import Indices, Sampler
from hydra_node.compute.data.sampler_state import MAX_PLANNED_RETRIES, SamplerState, count_positions, merge_ranges
from hydra_node.compute.data.samples import Samples, SampleSource
from hydra_node.compute.engine.holders import SampleHolders
from hydra_node.compute.engine.manifest import ProgramLayout

_MAX_UNITS = 64 * UNITS_PER_SAMPLE
_COSTLY_PERCENTILE = 97  # most batches have such a sample
_MAX_FROZEN_SHARE = 0.9  # however few operations remain, a cached sample must be read and a gradient written
_MAX_PREPARED_SHARE = 0.3  # of a sample's work, that a trainer is assumed to get done during an exchange


@dataclass(frozen=True)
class SampleCosts:
    """The estimated computation that each training sample of a job takes, so that long samples can be spread evenly.

    Create it with `of`. Costs are relative: an average sample costs `UNITS_PER_SAMPLE`.

    Attributes:
        units: The training split, with the cost of each sample as the tensor "units".
        sampler: The order in which the job trains on the split.
        costliest: How many times the cost of an average sample the costliest sample of a typical batch has.
        frozen_share: The part of a sample's first computation that a trainer with a cache does not repeat.
    """

    units: SampleSource
    sampler: Sampler
    costliest: float
    frozen_share: float = 0.0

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
        return cls(train, Sampler(spec.seed, len(train)), costliest, min(program.frozen_share(), _MAX_FROZEN_SHARE))

    def at(self, ranges: Ranges) -> FloatArray:
        """Return the cost of the sample at each position in `ranges` of the job's shuffled order."""
        return self.units.take(self.indices(ranges)).tensors["units"]

    def indices(self, ranges: Ranges) -> Indices:
        """Return the index in the training split of the sample at each position in `ranges`."""
        return self.sampler.at(_positions(ranges))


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
        self._holders = SampleHolders(len(costs.units)) if costs and costs.frozen_share else None
        self._latest: Mapping[str, Ranges] = {}  # the shares of the last committed step
        self._guesses: dict[int, dict[str, Ranges]] = {}  # by their first position

    def plan(
        self, sampler_state: SamplerState, members: tuple[str, ...], telemetry: Mapping[str, Telemetry]
    ) -> dict[str, Ranges]:
        """Return the ranges of sample positions that each of the `members` computes next, given their timings."""
        if self._costs is None:
            return sampler_state.plan(self._shares.plan(self._batch, members, telemetry))
        (pending,) = sampler_state.plan({members[0]: self._batch.total}).values()
        positions = _positions(pending)
        missed_by = np.full(len(positions), NOBODY)
        for retry in sampler_state.retries:
            if retry.peer in members:
                missed_by[(retry.start <= positions) & (positions < retry.stop)] = members.index(retry.peer)
        by_worker = self._work_for(members, pending, self._guesses.get(sampler_state.cursor, {}))
        items = StepSamples(self._costs.at(pending), missed_by, by_worker if self._holders else None)
        owners = np.array(self._shares.assign(items, members, telemetry))
        return {member: _ranges(positions[owners == member]) for member in members}

    def foresee(self, sampler_state: SamplerState, peer: str, ranges: Ranges) -> Ranges:
        """Return the positions that `peer` will probably get in the step after the one in which it computes `ranges`.

        Every member should call this once in each step, with the job's progress before that step. The result is empty
        if there is no good guess, or if the samples have been trained on before.
        """
        costs, total = self._costs, self._batch.total
        if costs is None:  # members get consecutive ranges, in the same order and of about the same sizes as before
            return tuple((start + total, stop + total) for start, stop in ranges if start >= sampler_state.cursor)
        cursor = sampler_state.cursor
        start = cursor + total - sum(each.stop - each.start for each in sampler_state.retries)
        if not (self._holders and self._latest and cursor < start < len(costs.units)):
            return ()
        if start not in self._guesses:
            upcoming = ((start, min(start + total, len(costs.units))),)
            self._guesses = {cursor: self._guesses.get(cursor, {}), start: _divide_like(self._latest, upcoming, costs)}
        return self._guesses[start].get(peer, ())

    def note_prepared(self, peer: str, ranges: Ranges) -> None:
        """Note that `peer` has run the frozen layers for the samples at the positions `ranges`."""
        if self._costs and self._holders:
            self._holders.add(peer, self._costs.indices(ranges))

    def note_committed(self, ranges: Mapping[str, Ranges], contributors: Collection[str]) -> None:
        """Note the positions that a committed step assigned to each peer, and the peers that delivered theirs."""
        self._latest = {peer: ranges[peer] for peer in contributors if ranges.get(peer)}
        for peer, delivered in self._latest.items():
            self.note_prepared(peer, delivered)

    def work(self, ranges: Ranges, peer: str = "") -> int:
        """Return how much work the samples at the positions `ranges` are for `peer`, so that its speed can be computed.

        A trainer reports this number as `Telemetry.samples`, together with the time that it took. It is the sum of the
        samples' estimated costs if those are known, and higher for samples that the trainer has not cached. Otherwise
        it is the number of samples, rounded up to whole micro-batches, since padding takes as long as real samples.
        """
        if self._costs is None:
            return int(self._batch.padded(np.array(count_positions(ranges))))
        return round(float(self._work_for((peer,), ranges, {}).sum()))

    def _work_for(self, peers: tuple[str, ...], ranges: Ranges, guess: Mapping[str, Ranges]) -> FloatArray:
        """Return the units of work that each sample at `ranges` is for each peer, if all have prepared a `guess`."""
        costs = self._costs
        assert costs is not None
        cached = costs.at(ranges)[:, None]
        if self._holders is None:
            return cached
        positions = _positions(ranges)
        is_guessed = np.array([np.isin(positions, _positions(guess.get(peer, ()))) for peer in peers]).T
        rest = 1 - is_guessed * min(costs.frozen_share, _MAX_PREPARED_SHARE)
        return np.where(
            self._holders.have(peers, costs.indices(ranges)), cached, cached * rest / (1 - costs.frozen_share)
        )


def _divide_like(earlier: Mapping[str, Ranges], ranges: Ranges, costs: SampleCosts) -> dict[str, Ranges]:
    """Divide the samples at `ranges` among peers, in proportion to the work in each peer's `earlier` share."""
    peers = sorted(earlier)
    shares = np.array([round(float(costs.at(earlier[each]).sum())) for each in peers])
    items = StepSamples(costs.at(ranges), np.full(count_positions(ranges), NOBODY))
    owners = Packer(shares.shape).pack(items, shares, np.zeros(len(peers), bool)).owners
    return {each: _ranges(_positions(ranges)[owners == index]) for index, each in enumerate(peers)}


def _positions(ranges: Ranges) -> IntArray:
    return np.array([position for part in ranges for position in range(*part)], np.int64)


def _ranges(positions: IntArray) -> Ranges:
    return merge_ranges((at, at + 1) for at in positions.tolist())

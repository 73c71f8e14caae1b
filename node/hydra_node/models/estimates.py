"""Let a dry run estimate a job from a sample of its rows, so that its time hardly depends on their number.

An *estimate* is a job on the sample with the schedule of the job on all rows. It is shown, and never opened.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from hydra_node.compute.data.sampler import Indices
from hydra_node.compute.engine.manifest import Bucket
from hydra_node.models.hyperparameters import Defaults, schedule
from hydra_node.models.memory_plan import rare_buckets
from hydra_node.models.options import TrainingOptions

ROWS_PER_CLASS = 6
"""How many rows of each class an estimate needs on average, to fit a baseline and to score it."""
ESTIMATE_OPERATIONS = 4 * 10**11
"""The most floating-point operations that an estimate spends on a pretrained model's embeddings: a few seconds."""
_HELD_OUT_SHARE = 0.2  # of a sample


class SampleCounts(NamedTuple):
    """The numbers of a job's `training` and `held_out` samples."""

    training: int
    held_out: int


class RowSample(NamedTuple):
    """The `training` and the `held_out` rows that are turned into samples, and how many of each the `job` has."""

    training: Indices
    held_out: Indices
    job: SampleCounts

    @classmethod
    def draw(cls, training: Indices, held_out: Indices, limit: int | None) -> RowSample:
        """Choose at most `limit` of a job's rows, or all. Held-out rows must be in a random order, as in a `Split`."""
        job = SampleCounts(len(training), len(held_out))
        if limit is None or sum(job) <= limit:
            return cls(training, held_out, job)
        held_out = held_out[: max(round(_HELD_OUT_SHARE * limit), limit - len(training))]
        return cls(np.sort(np.random.default_rng(0).permutation(training)[: limit - len(held_out)]), held_out, job)

    @property
    def is_partial(self) -> bool:
        """Whether the job has further rows."""
        return len(self.training) + len(self.held_out) < sum(self.job)

    def describe(self) -> str:
        """Return a note for the sponsor about a partial sample."""
        return (
            f"estimating from {len(self.training) + len(self.held_out):,} of the {sum(self.job):,} rows; "
            "the job checks all of them before it starts"
        )

    def extrapolate(self, stored: SampleCounts) -> SampleCounts:
        """Return the numbers of the job's samples, given those of the samples that were made of these rows."""
        return SampleCounts(
            round(stored.training * self.job.training / len(self.training)),
            round(stored.held_out * self.job.held_out / max(1, len(self.held_out))),
        )


def job_schedule(
    options: TrainingOptions, defaults: Defaults, job: SampleCounts, stored: SampleCounts, parameters: int
) -> dict[str, Any]:
    """Return the `hyperparameters.schedule` for a `job`'s samples, with the validation split of the `stored` ones."""
    whole, part = (schedule(options, defaults, sum(each), each.held_out, parameters) for each in (job, stored))
    return whole | {"validation_split": part["validation_split"]}


def representative_buckets(buckets: Sequence[Bucket], lengths: Sequence[int]) -> list[Bucket]:
    """Return the shapes of micro-batches that an estimate traces: one for most samples, and one for the longest."""
    rare = rare_buckets([each.length for each in buckets], lengths)
    usual = max(each.length for each in buckets if each.length not in rare)
    return [each for each in buckets if each.length in (usual, buckets[-1].length)]


def relative_padding(traced: Sequence[Bucket], planned: Sequence[Bucket], lengths: Sequence[int]) -> float:
    """Return how many times as costly samples of these `lengths` are in the `traced` shapes as in the `planned`."""

    def cost(buckets: Sequence[Bucket]) -> float:
        places = np.searchsorted([each.length for each in buckets], lengths)
        return float(np.array([each.cost / each.rows for each in buckets])[places].sum())

    return cost(traced) / cost(planned) if len(traced) < len(planned) else 1.0

"""What each sample of a job costs to compute, known without fetching the sample.

The program's manifest names a bucket for each sample. That is only the sponsor's claim, and it only steers which
trainer gets which samples. A false claim changes no result. It slows the sponsor's own job, and can shift long samples
to some trainers, who are paid by the sample, as any leader could (decision 0209).
"""

from dataclasses import dataclass
from typing import Self

import numpy as np

from hydra_node.batching.arrays import FloatArray
from hydra_node.batching.packing import UNITS_PER_SAMPLE
from hydra_node.compute.data.sampler import Sampler
from hydra_node.compute.data.sampler_state import MAX_PLANNED_RETRIES, Ranges
from hydra_node.compute.data.samples import Samples, SampleSource
from hydra_node.compute.engine.layout import ProgramLayout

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

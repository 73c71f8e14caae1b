"""Run checkpoints on the validation split of their job, in the same exact arithmetic that trained them."""

import logging
import math
from dataclasses import dataclass, replace
from typing import Self

import joblib

from hydra_node.compute.data.samples import SampleSource
from hydra_node.compute.engine import profiler
from hydra_node.compute.engine.evaluate import checkpoint_buffers, evaluate_model, read_checkpoint
from hydra_node.compute.engine.model import FlatModel
from hydra_node.compute.engine.state import STATE_VECTORS, InvalidStateError
from hydra_node.compute.inputs import open_program, open_samples
from hydra_node.compute.optim.optimizers import Vector
from hydra_node.compute.spec import TrainingSpec
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.ipfs.ipld.unixfs import cid_of
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.models.preview import Preview
from hydra_node.models.recipe import NetworkRecipe, Recipe, TransformersRecipe
from hydra_node.models.saving import read_recipe
from hydra_node.protocol.jobs.job import checkpoint_limit
from hydra_node.roles.sponsor.jobs.validation.curve import MAX_SAMPLES, Criterion, CurvePoint, ValidationCurve
from hydra_node.roles.sponsor.jobs.validation.folder import Chore, RunFolder
from hydra_node.runner.stoppable import run_stoppable
from hydra_node.system.allocator import release_freed_memory

_SMALL_MODEL_BYTES = 1 << 20  # with torch loaded, looking for its garbage would stop the node for half a second

_log = logging.getLogger(__name__)


@dataclass(frozen=True)
class CheckpointScorer:
    """A job's `model` with its validation `samples`. Everything blocks."""

    model: FlatModel
    samples: SampleSource
    recipe: Recipe
    baseline: Preview | None

    @classmethod
    def of(cls, ipfs: IpfsClient, model: FlatModel, baseline: Preview | None = None) -> Self:
        """Open the validation split of a model's job. Raises StorageError."""
        program = model.program
        _, held_out = open_samples(ipfs, program).split(program.spec)
        return cls(model, held_out.head(MAX_SAMPLES), read_recipe(program), baseline)

    def extend(self, curve: ValidationCurve, parameters: Vector, step: int) -> ValidationCurve:
        """Load the `parameters` after `step` all-reduce steps into the model, and add their point to a curve."""
        program = self.model.program
        self.model.load(parameters)
        result = evaluate_model(self.model, self.samples)
        checkpoint = cid_of(b"".join(checkpoint_buffers(program, parameters, step)))
        point = CurvePoint(step * program.spec.inner_steps, str(checkpoint), _if_finite(result.loss))
        if all("correct" in graphs.evaluation.outputs for graphs in program.graphs.values()):
            point = replace(point, accuracy=_if_finite(result.accuracy))
        if isinstance(self.recipe, NetworkRecipe) and self.recipe.output_scaling:
            scale, _ = self.recipe.output_scaling
            error = math.sqrt(abs(result.loss)) * scale  # a stranger's program can return any loss
            point = replace(point, rmse=_if_finite(error))
        return ValidationCurve(curve.points, len(self.samples), self._criterion(), self.baseline).with_point(point)

    def _criterion(self) -> Criterion:
        recipe = self.recipe
        if self.model.program.spec.repeats:
            return Criterion.LATEST
        if isinstance(recipe, NetworkRecipe) and not recipe.output_scaling:
            return Criterion.ACCURACY
        if isinstance(recipe, TransformersRecipe) and recipe.task.traits.label_kind == "category":
            return Criterion.ACCURACY
        return Criterion.LOSS


def _if_finite(value: float) -> float | None:
    return value if math.isfinite(value) else None


async def complete_curve(
    ipfs: IpfsClient,
    spec: TrainingSpec,
    folder: RunFolder,
    baseline: Preview | None,
    published: tuple[int, Cid] | None = None,
) -> None:
    """Measure what a paid job's curve lacks, and save it point by point. The model is loaded only for that long.

    Args:
        ipfs: Provides the job's program and samples.
        spec: The job.
        folder: Holds its checkpoints and its curve.
        baseline: The baseline of its plan, if known.
        published: The all-reduce steps and the CID of the model that a final round has named, if there is one.

    Raises:
        StorageError: No peer provides the weights or the dataset.
        InsufficientMemoryError: The model does not fit in memory.
    """

    def lacks_published() -> bool:
        return published is not None and not folder.curve().point_of(str(published[1]))

    def measure() -> None:
        program = open_program(ipfs, spec)
        threads = max(1, joblib.cpu_count() // 2)  # this machine may also train or validate
        model = profiler.build_model_within_memory(program, vectors=STATE_VECTORS + 1, threads=threads)
        scorer = CheckpointScorer.of(ipfs, model, baseline)
        while steps := folder.unmeasured(spec):
            step = steps[0]
            try:
                parameters = folder.checkpoints.read_parameters(program, step)
            except InvalidStateError as error:
                _log.warning("dropping a checkpoint: %s", error.what)
                folder.checkpoints.delete(step)
            else:
                folder.save_curve(scorer.extend(folder.curve(), parameters, step))
        if published and lacks_published():
            step, cid = published
            parameters = read_checkpoint(program, ipfs.cat(cid, checkpoint_limit(spec)))
            folder.save_curve(scorer.extend(folder.curve(), parameters, step))

    if not spec.validation_split:
        return
    async with folder.turn(Chore.MEASURING):
        if folder.unmeasured(spec) or lacks_published():
            await run_stoppable(measure)
            if spec.frozen_bytes + 4 * spec.parameters > _SMALL_MODEL_BYTES:
                release_freed_memory()

"""Score checkpoints on the validation samples of their job, in the same exact arithmetic that trained them.

Running the job's own program needs neither torch nor an export, so it is cheap enough for every point of the curve,
and it also works for a sponsor's own module. A program returns only a loss and whether it was right, so the curve of a
model that writes text shows the loss. `assessment` measures such a model's real metric once, after training.
"""

import math
from dataclasses import dataclass
from functools import partial
from typing import Self

from hydra_node.compute.data.samples import SampleSource
from hydra_node.compute.engine.model import FlatModel, Score, score_samples
from hydra_node.compute.engine.state import checkpoint_buffers
from hydra_node.compute.inputs import open_samples
from hydra_node.compute.optim.optimizers import Vector
from hydra_node.evaluation.curve import MIN_SCORED_PAIRS, Criterion, CurvePoint, ValidationCurve, scored_samples
from hydra_node.evaluation.metrics import Metric, Prediction
from hydra_node.evaluation.results import Validation
from hydra_node.ipfs.blocks import Blocks
from hydra_node.ipfs.ipld.unixfs import cid_of
from hydra_node.models.recipe import ModuleRecipe, NetworkRecipe, Recipe, TransformersRecipe, ranks_pairs
from hydra_node.models.saving import read_recipe


@dataclass(frozen=True)
class CheckpointScorer:
    """Scores the checkpoints of one job on its validation samples, to build its validation curve. All methods block.

    Attributes:
        model: Runs the job's evaluation graphs.
        samples: The validation samples on which every checkpoint is scored.
        recipe: The description of the model and its task.
        validation: What the job's plan has prepared, such as the baseline.
    """

    model: FlatModel
    samples: SampleSource
    recipe: Recipe
    validation: Validation

    @classmethod
    def of(cls, ipfs: Blocks, model: FlatModel, validation: Validation | None = None) -> Self:
        """Create a scorer for the job of `model`, reading its validation samples from the block store.

        Raises StorageError.
        """
        program = model.program
        _, held_out = open_samples(ipfs, program).split(program.spec)
        recipe = read_recipe(program)
        writes_text = isinstance(recipe, TransformersRecipe) and recipe.task.generates
        count = scored_samples(program.spec, writes_text=writes_text)
        if ranks_pairs(recipe):
            count = max(count, MIN_SCORED_PAIRS)
        return cls(model, held_out.first(count), recipe, validation or Validation())

    def extend(self, curve: ValidationCurve, parameters: Vector, step: int) -> ValidationCurve:
        """Score a checkpoint on the held-out samples, and return the validation curve with that result added.

        `parameters` are the flat trainable weights after `step` optimizer steps. They replace the model's weights.
        """
        program = self.model.program
        self.model.load(parameters)
        checkpoint = cid_of(b"".join(checkpoint_buffers(program, parameters, step)))
        figures = self._measure(list(score_samples(self.model, self.samples)))
        point = CurvePoint(step, str(checkpoint), **figures)
        return ValidationCurve(curve.points, len(self.samples), self._criterion(), self.validation.baseline).with_point(
            point
        )

    def _measure(self, scores: list[Score]) -> dict[str, float | None]:
        """Return the fields of a `CurvePoint` that follow from the score of each sample."""
        from hydra_node.evaluation import statistics  # only a sponsor's installation has SciPy

        estimate = partial(statistics.estimate, variance_factor=self.validation.design_effect)
        # A stranger's program can return any numbers.
        scores = [each for each in scores if each.targets > 0]
        if not scores or not all(math.isfinite(value) for each in scores for value in each):
            return {"loss": None}
        loss = estimate(Metric.LOSS, [Prediction(each.loss, each.targets) for each in scores])
        if not isinstance(self.recipe, ModuleRecipe) and self.recipe.output_scaling:
            scale, _ = self.recipe.output_scaling
            error = estimate(Metric.RMSE, [Prediction(abs(each.loss) * scale**2, 1) for each in scores])
            return {"loss": loss.value, "rmse": error.value, "low": error.low, "high": error.high}
        if self._has_accuracy() or ranks_pairs(self.recipe):
            accuracy = estimate(Metric.ACCURACY, [Prediction(abs(each.correct), each.targets) for each in scores])
            return {"loss": loss.value, "accuracy": accuracy.value, "low": accuracy.low, "high": accuracy.high}
        return {"loss": loss.value, "low": loss.low, "high": loss.high}

    def _has_accuracy(self) -> bool:
        """Return whether the model is a classifier. The share of correct tokens would flatter one that writes text."""
        if isinstance(self.recipe, ModuleRecipe):
            return all("correct" in graphs.evaluation.outputs for graphs in self.model.program.graphs.values())
        if self.recipe.output_scaling:
            return False
        return isinstance(self.recipe, NetworkRecipe) or not self.recipe.task.generates

    def _criterion(self) -> Criterion:
        is_classifier = self._has_accuracy() and not isinstance(self.recipe, ModuleRecipe)
        return Criterion.ACCURACY if is_classifier else Criterion.LOSS

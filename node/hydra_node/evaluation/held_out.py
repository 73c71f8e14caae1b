"""Run a job's exported models on the rows that the job has held out.

The rows are read from the job's own samples, which validators keep, so that each machine of the sponsor gets the same
scores. Speech needs the recordings instead, which only the machine that has planned the job provides.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Self

import numpy as np

from hydra_node.compute.spec import TrainingSpec
from hydra_node.datasets import sharded
from hydra_node.datasets.columns import Row, with_role
from hydra_node.evaluation.metrics import Prediction
from hydra_node.evaluation.predictions import KnownRecipe, predict, predict_samples
from hydra_node.evaluation.results import Validation
from hydra_node.events import with_progress
from hydra_node.ipfs.blocks import Blocks
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.models.recipe import RECIPE_FILE, ModuleRecipe, decode_recipe

_FURTHER_ROWS = 100


@dataclass(frozen=True)
class HeldOutRows:
    """The rows on which a job's trained model is compared with its baseline. All methods block.

    Attributes:
        data: The job's samples if `validation` has their `positions`, and otherwise the sponsor's dataset.
        recipe: The description of the job's model.
        validation: Says which rows are held out.
    """

    data: sharded.DatasetReader
    recipe: KnownRecipe
    validation: Validation

    @classmethod
    def open(cls, ipfs: Blocks, spec: TrainingSpec, recipe: KnownRecipe, validation: Validation) -> Self:
        """Open the held-out rows of the job with this `spec`. Raises StorageError if no peer provides them."""
        cid = Cid.parse(spec.dataset if validation.positions else validation.dataset)
        return cls(sharded.open_dataset(ipfs, cid), recipe, validation)

    def predict(self, folder: Path, name: str, generations: int) -> list[Prediction]:
        """Return the scored answer of the model in `folder` for each row, and report the progress under its `name`.

        A language model also writes a text for the first `generations` rows.
        """
        rows, stage = self.validation.rows, f"testing {name}"
        if self.validation.positions:
            samples = with_progress(self.samples(), len(rows), stage)
            return predict_samples(folder, self.recipe, samples, generations=generations)
        recipe = decode_recipe((folder / RECIPE_FILE).read_bytes())  # a baseline may be another kind of model
        assert not isinstance(recipe, ModuleRecipe)
        return predict(folder, recipe, self.read(stage), generations=generations)

    def read(self, stage: str) -> Iterator[Row]:
        """Yield the held-out rows of the sponsor's dataset, and report the progress of that `stage`."""
        return with_progress(self.data.read(self.validation.rows), len(self.validation.rows), stage)

    def predict_other_classes(self, folder: Path) -> list[Prediction]:
        """Return a classifier's answers for some rows of other classes than that of the first held-out row.

        Held-out rows that all have one class cannot expose a model that knows only that class.
        """
        positions = self.validation.positions
        label = "label" if positions else with_role(self.recipe.columns, "label")[0].name
        [first] = self.data.take([positions[0][0] if positions else self.validation.rows[0]])
        others = islice((row for row in self.data if not np.array_equal(row[label], first[label])), _FURTHER_ROWS)
        if positions:
            return predict_samples(folder, self.recipe, ([sample] for sample in others))
        return predict(folder, self.recipe, others)

    def samples(self) -> Iterator[list[Row]]:
        """Yield the job's samples of each held-out row. `validation` must have their `positions`."""
        positions = self.validation.positions
        samples = iter(self.data.read([position for row in positions for position in row]))
        return (list(islice(samples, len(row))) for row in positions)

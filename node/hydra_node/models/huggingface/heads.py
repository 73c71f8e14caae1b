"""Decide which outputs a classifier has in a job, and carry over those that an earlier training has taught it."""

from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
from torch import nn

from hydra_node.datasets.columns import abbreviate
from hydra_node.models.recipe import Task
from hydra_node.system.terminal import pluralize


class HeadPlan(NamedTuple):
    """The names of a model's outputs: those of its `saved` head, and the `outputs` that it has in the job."""

    saved: tuple[str, ...]
    outputs: tuple[str, ...]

    @property
    def is_unchanged(self) -> bool:
        """Whether the job uses the saved head as it is."""
        return self.outputs == self.saved

    @property
    def inherited(self) -> int:
        """The number of saved outputs if the job's head begins with all of them, and otherwise 0."""
        return len(self.saved) if self.outputs[: len(self.saved)] == self.saved else 0

    def describe(self) -> str:
        """Tell the sponsor what becomes of the saved head."""
        if not self.inherited:
            replaced = f", instead of the one for {abbreviate(self.saved)}" if self.saved else ""
            return f"new head with {pluralize(len(self.outputs), 'output')}{replaced}"
        added = "" if self.is_unchanged else f", extended by {abbreviate(self.outputs[self.inherited :])}"
        return f"existing head with {pluralize(self.inherited, 'output')}{added}"


def plan_head(config: Any, task: Task, labels: Sequence[str]) -> HeadPlan:
    """Match the `labels` of a job's data by name with the outputs in a saved model's config.

    The saved outputs keep their numbers, even those that the data lacks, and new labels follow them. But data that has
    new labels and at most half of the saved ones poses another problem, and gets only its own labels: photos of three
    fruits must not inherit all of ImageNet because of "banana".
    """
    saved = _saved_outputs(config, task)
    known = set(saved).intersection(labels)
    new = tuple(name for name in labels if name not in known)
    if new and len(known) <= len(saved) / 2:
        return HeadPlan(saved, tuple(labels))
    return HeadPlan(saved, saved + new)


def _saved_outputs(config: Any, task: Task) -> tuple[str, ...]:
    """Return the names of a saved model's outputs, or none unless they have the meaning that `task` needs."""
    kind = task.traits.auto_class.removeprefix("AutoModel")
    has_such_head = all(kind in name for name in config.architectures or ())
    if not has_such_head or config.problem_type not in (None, task.traits.problem_type):
        return ()
    return tuple(name for _, name in sorted(config.id2label.items()))


@torch.no_grad()
def copy_known_outputs(saved: nn.Linear, layer: nn.Linear, plan: HeadPlan) -> None:
    """Give `layer` the rows of the `saved` output layer that have the same name. No other label is predicted yet."""
    saved_rows = {name: row for row, name in enumerate(plan.saved)}
    rows = [row for row, name in enumerate(plan.outputs) if name in saved_rows]
    sources = [saved_rows[plan.outputs[row]] for row in rows]
    for name, parameter in layer.named_parameters():
        known = saved.get_parameter(name)[sources]
        parameter.data = parameter.data.to(known.dtype)
        parameter.copy_(known.double().mean(dim=0))  # the mean of the known scores never exceeds the best of them
        parameter[rows] = known

"""Decide which outputs a classifier has in a job: those of its saved head, or new ones."""

from collections.abc import Sequence
from typing import Any, NamedTuple

from hydra_node.datasets.columns import abbreviate
from hydra_node.models.recipe import Task
from hydra_node.system.terminal import pluralize


class ClassifierOutputs(NamedTuple):
    """The names of a model's outputs: those of its `saved` head, and the `outputs` that it has in the job."""

    saved: tuple[str, ...]
    outputs: tuple[str, ...]

    @property
    def is_unchanged(self) -> bool:
        """Whether the job uses the saved head as it is."""
        return self.outputs == self.saved

    def describe(self) -> str:
        """Tell the sponsor what becomes of the saved head."""
        if not self.is_unchanged:
            replaced = f", instead of the one for {abbreviate(self.saved)}" if self.saved else ""
            return f"new head with {pluralize(len(self.outputs), 'output')}{replaced}"
        return f"existing head with {pluralize(len(self.outputs), 'output')}"


def plan_outputs(config: Any, task: Task, labels: Sequence[str]) -> ClassifierOutputs:
    """Match the `labels` of a job's data by name with the outputs in a saved model's config.

    If the model knows all labels, it keeps its head, with the outputs that the data lacks. Otherwise it gets a new head
    for only the data's labels, which `warm_start` fits.
    """
    saved = _saved_outputs(config, task)
    knows_all = set(labels) <= set(saved)
    return ClassifierOutputs(saved, saved if knows_all else tuple(labels))


def _saved_outputs(config: Any, task: Task) -> tuple[str, ...]:
    """Return the names of a saved model's outputs, or none unless they have the meaning that `task` needs."""
    kind = task.traits.auto_class.removeprefix("AutoModel")
    has_such_head = all(kind in name for name in config.architectures or ())
    if not has_such_head or config.problem_type not in (None, task.traits.problem_type):
        return ()
    return tuple(name for _, name in sorted(config.id2label.items()))

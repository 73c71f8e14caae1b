"""Decide whether a pretrained classifier keeps its classification head for a job's classes, or gets a new one."""

from collections.abc import Sequence
from typing import Any, NamedTuple

from hydra_node.datasets.columns import abbreviate
from hydra_node.models.recipe import Task
from hydra_node.system.terminal import pluralize


class ClassifierOutputs(NamedTuple):
    """The class names of a pretrained classifier, before a job and in it.

    Attributes:
        saved: The classes of the classification head in the pretrained model's files. Empty if it has none for the
            task.
        outputs: The classes that the job trains, in the order of the model's logits.
    """

    saved: tuple[str, ...]
    outputs: tuple[str, ...]

    @property
    def is_unchanged(self) -> bool:
        """Whether the job keeps the saved classification head, instead of training a new one."""
        return self.outputs == self.saved

    def describe(self) -> str:
        """Return a line that tells the sponsor whether the classification head is kept or replaced."""
        if not self.is_unchanged:
            replaced = f", instead of the one for {abbreviate(self.saved)}" if self.saved else ""
            return f"new head with {pluralize(len(self.outputs), 'output')}{replaced}"
        return f"existing head with {pluralize(len(self.outputs), 'output')}"


def plan_outputs(config: Any, task: Task, labels: Sequence[str]) -> ClassifierOutputs:
    """Decide which classes a classifier has in a job, by comparing the data's `labels` with those in its `config`.

    If the saved model knows all labels by name, it keeps its classification head, including the classes that the data
    lacks. Otherwise it gets a new one for only the data's labels.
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
    if task is Task.REGRESSION and config.num_labels != 1:
        return ()
    return tuple(name for _, name in sorted(config.id2label.items()))

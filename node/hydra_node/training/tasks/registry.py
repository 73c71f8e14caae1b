"""Selection of the task that a spec describes."""

from collections.abc import Iterable

from hydra_node.training.config.model_config import PretrainedSpec
from hydra_node.training.config.spec import TrainingSpec
from hydra_node.training.tasks.base import ModelFile, Task
from hydra_node.training.tasks.builtin import BuiltinTask


def load_task(spec: TrainingSpec, files: Iterable[ModelFile] = ()) -> Task:
    """Return the task of a spec, without reading its weights yet.

    Args:
        spec: The job's spec.
        files: The contents of the folder `spec.weights`, such as `folder.iterdir()`.
    """
    if isinstance(spec.model, PretrainedSpec):
        # Importing transformers takes seconds.
        from hydra_node.training.tasks.pretrained import TASKS

        return TASKS[spec.model.task](spec, files)
    return BuiltinTask(spec, files)

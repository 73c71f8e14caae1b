"""The answers that stock transformers gives with an exported model, for the tasks that the demo does not show."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import transformers

from hydra_node.models.recipe import Task


def predict(task: Task, folder: Path, inputs: Sequence[Any]) -> list[str]:
    name: Any = task.traits.pipeline
    pipeline = transformers.pipeline(name, model=str(folder), dtype="float32")
    return [_describe_scores(task, scores) for scores in pipeline(list(inputs), truncation=True, top_k=None)]


def _describe_scores(task: Task, scores: list[dict[str, Any]]) -> str:
    chosen = [each for each in scores if each["score"] > 0.5] if task is Task.MULTI_LABEL else scores[:1]
    return ", ".join(f"{each['label']} ({each['score']:.0%})" for each in chosen)

"""The tasks of transformers models, one module each. Trainers and validators know none of them.

To add one, name and describe it in `recipe.Task`, write its `Preprocessor` (`token_classification` is a short
example), and list that here.
"""

from collections.abc import Sequence

from hydra_node.datasets.columns import Column, with_role
from hydra_node.roles.sponsor.options import class_names, label_column
from hydra_node.roles.sponsor.recipe import Task
from hydra_node.roles.sponsor.tasks.base import Preprocessor
from hydra_node.roles.sponsor.tasks.causal_lm import LanguageModeling
from hydra_node.roles.sponsor.tasks.image_classification import ImageClassification
from hydra_node.roles.sponsor.tasks.multi_label import MultiLabelClassification
from hydra_node.roles.sponsor.tasks.regression import Regression
from hydra_node.roles.sponsor.tasks.seq2seq import SequenceToSequence
from hydra_node.roles.sponsor.tasks.text_classification import TextClassification
from hydra_node.roles.sponsor.tasks.token_classification import TokenClassification

PREPROCESSORS: dict[Task, type[Preprocessor]] = {
    Task.CAUSAL_LM: LanguageModeling,
    Task.SEQ2SEQ: SequenceToSequence,
    Task.TEXT_CLASSIFICATION: TextClassification,
    Task.MULTI_LABEL: MultiLabelClassification,
    Task.REGRESSION: Regression,
    Task.TOKEN_CLASSIFICATION: TokenClassification,
    Task.IMAGE_CLASSIFICATION: ImageClassification,
}


def infer_task(columns: Sequence[Column], *, is_encoder_decoder: bool) -> Task:
    """Return the task that a dataset's columns suggest. Without a label, it depends on the model."""
    if any(column.kind == "image" for column in with_role(columns, "input")):
        return Task.IMAGE_CLASSIFICATION
    label_kinds = [column.kind for column in with_role(columns, "label")]
    for task in Task:
        if task.traits.label_kind in label_kinds:
            return task
    return Task.SEQ2SEQ if is_encoder_decoder else Task.CAUSAL_LM


def output_names(task: Task, columns: Sequence[Column]) -> tuple[str, ...]:
    """Return the names of a head's outputs; none for a task that generates text. Raises InvalidRequestError."""
    kind = task.traits.label_kind
    if kind is None:
        return ()
    if kind == "number":
        return (label_column(columns, kind).name,)
    return class_names(columns, kind)

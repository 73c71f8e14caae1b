"""A request without a model gets one that reads its data."""

import pytest

from hydra_node.datasets.columns import Column
from hydra_node.jobs.planning.drafting import default_model
from hydra_node.models.options import TrainingOptions
from hydra_node.models.recipe import CHAT_MODEL, PHOTO_MODEL, SMALL_SPEECH_MODEL, SPEECH_MODEL, TEXT_MODEL

LABEL = Column("label", "category", "label", ("no", "yes"))
ANSWER = Column("answer", "text", "completion")


@pytest.mark.parametrize(
    ("columns", "model"),
    [
        ([Column("age", "number"), LABEL], "mlp"),
        ([Column("text", "text"), LABEL], TEXT_MODEL),
        ([Column("text", "text")], CHAT_MODEL),
        ([Column("question", "text", "prompt"), ANSWER], CHAT_MODEL),
        ([Column("photo", "image"), LABEL], PHOTO_MODEL),
        ([Column("clip", "audio"), ANSWER], SPEECH_MODEL),
    ],
)
def test_the_model_fits_the_columns(columns: list[Column], model: str) -> None:
    assert default_model(columns) == model


@pytest.mark.parametrize("options", [{"browsers": True}, {"memory": 2}, {"lora": 0}])
def test_speech_gets_the_small_model_where_the_large_one_cannot_run(options):
    assert default_model([Column("clip", "audio"), ANSWER], TrainingOptions(**options)) == SMALL_SPEECH_MODEL

"""A request without a model gets one that reads its data."""

import pytest

from hydra_node.datasets.columns import Column
from hydra_node.models.recipe import CHAT_MODEL, PHOTO_MODEL, SPEECH_MODEL, TEXT_MODEL
from hydra_node.roles.sponsor.jobs.planning.drafting import default_model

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

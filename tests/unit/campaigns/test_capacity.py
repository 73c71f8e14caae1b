"""The defaults of `campaign create` pass the validators' check of the worst case."""

import pytest

from hydra_node.campaigns.capacity import DEFAULT_MEMORY_BYTES, Capacity, default_max_items
from hydra_node.campaigns.policy import ItemSchema


@pytest.mark.parametrize("window", [None, 600])
@pytest.mark.parametrize(("modality", "shape"), [("tabular", (4,)), ("text", (2000,)), ("image", (128, 128, 3))])
def test_default_capacity_is_accepted(modality: str, shape: tuple[int, ...], window: int | None) -> None:
    schema = ItemSchema(modality=modality, dtype="u1", shape=shape, scale=1, classes=10)
    capacity = Capacity(schema, 500, 64, default_max_items(Capacity(schema, 500, 64, 0), window))
    capacity.check(window or 86_400)
    assert capacity.memory_bytes <= DEFAULT_MEMORY_BYTES and capacity.max_items >= 40

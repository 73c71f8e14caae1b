"""Graphs compute logits for fewer tokens than a sample has, and yet no target is ever lost."""

from collections import Counter

from hypothesis import given
from hypothesis import strategies as st

from hydra_node.models.draft import IGNORE_INDEX
from hydra_node.models.huggingface.tasks.target_slots import TargetSlots, measure


def chat(prompt: int, response: int) -> dict[str, list[int]]:
    return {"input": [1] * (prompt + response), "label": [IGNORE_INDEX] * prompt + [1] * response}


@given(st.lists(st.tuples(st.integers(0, 300), st.integers(1, 300)), min_size=1), st.floats(0.01, 5))
def test_every_bucket_that_holds_a_sample_has_a_slot_for_each_of_its_targets(sizes, slot_cost):
    samples = [chat(*each) for each in sizes]
    slots = TargetSlots.choose(Counter(map(measure, samples)), slot_cost)
    for sample in samples:
        length, targets = measure(slots.pad(sample))
        assert targets == measure(sample)[1] and length <= slots.longest
        assert all(targets <= slots.count(bucket) <= bucket for bucket in range(length, slots.longest + 1))


def test_one_long_response_gives_the_other_samples_no_more_slots():
    samples = [chat(160, 40)] * 99 + [chat(10, 190), chat(400, 100)]
    slots = TargetSlots.choose(Counter(map(measure, samples)), slot_cost=0.3)
    assert slots.count(200) == 40 and slots.pad(samples[0]) == samples[0]

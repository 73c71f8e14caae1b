"""The default buckets and micro-batch keep padding small and fit a trainer's share."""

from collections import Counter

import numpy as np
import pytest

from hydra_node.compute.data.feeds import Feed
from hydra_node.roles.sponsor.packaging import (
    MAX_BUCKETS,
    MAX_TOKENS,
    choose_buckets,
    choose_micro_batch,
    micro_batch_lengths,
    shrink_for_padding,
)

TOKENS = [Feed(name="input", dtype="int32", padding=0)]
PHOTO = [Feed(name="input", dtype="float32", shape=(3, 224, 224))]
DIGIT = [Feed(name="input", dtype="float32", shape=(8, 8))]


def test_a_few_buckets_pad_a_long_tail_of_lengths_by_less_than_half() -> None:
    lengths = np.random.default_rng(0).lognormal(4, 0.8, 5000).astype(int).clip(1, 1021)
    buckets = np.array(choose_buckets(Counter(lengths.tolist())))
    assert len(buckets) <= MAX_BUCKETS and buckets[-1] == lengths.max()
    assert buckets[np.searchsorted(buckets, lengths)].sum() < 1.5 * lengths.sum()


def test_a_rare_length_is_not_worth_a_trace() -> None:
    assert choose_buckets(Counter({128: 1000, 20: 1})) == (128,)


@pytest.mark.parametrize(
    ("feeds", "lengths", "share", "expected"),
    [
        (DIGIT, {}, 128, 16),
        (DIGIT, {}, 12, 4),
        (DIGIT, {}, 0.5, 1),
        (PHOTO, {}, 128, 8),
        (TOKENS, {128: 100}, 128, 4),
        (TOKENS, {10: 1000, MAX_TOKENS // 2: 1}, 128, 2),
    ],
)
def test_the_micro_batch_is_bounded_by_the_share_and_the_longest_sample(
    feeds: list[Feed], lengths: dict[int, int], share: float, expected: int
) -> None:
    assert choose_micro_batch(feeds, Counter(lengths), share) == expected


def test_micro_batches_shrink_only_if_lengths_vary_and_few_weights_train() -> None:
    varied = Counter({12: 90, 60: 10})
    assert shrink_for_padding(8, varied, 16, trainable_fraction=0.01) < 8
    assert shrink_for_padding(8, varied, 16, trainable_fraction=1.0) == 8
    assert shrink_for_padding(8, Counter({60: 100}), 16, trainable_fraction=0.01) == 8
    assert shrink_for_padding(8, Counter(), 16, trainable_fraction=0.01) == 8


def test_the_last_bucket_holds_even_a_very_rare_sample() -> None:
    assert choose_buckets(micro_batch_lengths(Counter({10: 10**9, 500: 1}), 0.5, 4))[-1] == 500

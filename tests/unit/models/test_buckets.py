"""The default buckets keep padding small, and fit a trainer's share and the sponsor's limit."""

from collections import Counter

import numpy as np
import pytest
from torch import nn

from hydra_node.compute.data.feeds import Feed
from hydra_node.compute.engine.manifest import Bucket, split_into_micro_batches
from hydra_node.models.buckets import (
    FEW_BUCKETS,
    MANY_BUCKETS,
    MAX_TOKENS,
    choose_buckets,
    fixed_shape_bucket,
    max_bucket_count,
    min_bucket_saving,
    overhead_tokens,
)

PHOTO = [Feed(name="input", dtype="float32", shape=(3, 224, 224))]
DIGIT = [Feed(name="input", dtype="float32", shape=(8, 8))]
CHATS = np.random.default_rng(0).lognormal(3.6, 0.4, 2000).astype(int)


def choose(lengths, share=8, overhead=8, max_buckets=FEW_BUCKETS, max_rows=None) -> list[Bucket]:
    return choose_buckets(Counter(lengths), share, overhead=overhead, max_buckets=max_buckets, max_rows=max_rows)


def computed_per_real_token(buckets: list[Bucket], lengths: np.ndarray, share: int) -> float:
    used = [
        bucket
        for batch in np.sort(lengths.reshape(-1, share))
        for bucket, _ in split_into_micro_batches(buckets, batch)
    ]
    return sum(bucket.rows * bucket.length for bucket in used) / lengths.sum()


@pytest.mark.slow
def test_texts_of_uneven_length_are_padded_by_less_than_a_sixth_with_two_or_four_trainers() -> None:
    random = np.random.default_rng(0)
    lengths = np.where(random.random(3200) < 0.03, random.uniform(200, 400, 3200), random.lognormal(3.9, 0.35, 3200))
    lengths = lengths.astype(int)
    buckets = choose(lengths.tolist(), share=16, max_buckets=13)
    assert max(computed_per_real_token(buckets, lengths, share) for share in (16, 8)) < 7 / 6


def test_one_very_long_chat_is_computed_alone_and_leaves_short_ones_together() -> None:
    *short, long = buckets = choose([*CHATS.tolist(), 1024])
    assert (long.length, long.rows) == (1024, 1) and len(buckets) <= FEW_BUCKETS
    assert max(bucket.rows for bucket in short) > 1
    assert computed_per_real_token(buckets, CHATS, share=8) < 1.3


def test_a_rare_length_is_not_worth_a_trace_and_equal_lengths_fill_the_limit_of_tokens() -> None:
    (bucket,) = choose({128: 1000, 20: 1}, share=64)
    assert (bucket.length, bucket.rows) == (128, MAX_TOKENS // 128)


def test_the_last_bucket_holds_even_a_very_rare_sample() -> None:
    lengths = Counter({10: 10**9, 501: 1})
    buckets = choose(lengths, share=0.5)
    assert [(bucket.length, bucket.rows) for bucket in buckets] == [(12, 1), (501, 1)]


def test_the_sponsors_micro_batch_replaces_the_limit_of_tokens() -> None:
    assert [bucket.rows for bucket in choose({128: 1000}, share=128, overhead=100, max_rows=16)] == [16]
    assert max(bucket.rows for bucket in choose(CHATS.tolist(), overhead=100, max_rows=3)) == 3
    assert fixed_shape_bucket(DIGIT, share=4, rows=100).rows == 100


def test_micro_batches_are_larger_if_all_weights_train_or_cannot_be_cached() -> None:
    layer = nn.Linear(100, 100)
    trained = overhead_tokens(layer, 8e9)
    cached, uncached = (overhead_tokens(layer.requires_grad_(False), memory) for memory in (8e9, 5e4))
    assert cached < uncached < trained
    small, large = (choose({20: 5, 30: 5, 40: 5}, overhead=each) for each in (cached, trained))
    assert np.mean([bucket.rows for bucket in small]) < np.mean([bucket.rows for bucket in large])


def test_a_short_job_waits_for_fewer_buckets_than_a_long_one() -> None:
    model = nn.Linear(2000, 2000, device="meta")
    lengths = Counter(range(8, 64))
    short, long = (
        choose_buckets(lengths, 2, overhead=8, max_buckets=8, min_saving=min_bucket_saving(model, lengths, samples))
        for samples in (10, 10**6)
    )
    assert 1 < len(short) < len(long)


def test_only_models_that_are_quick_to_trace_and_slow_to_train_get_many_buckets() -> None:
    def model(layers: int, width: int) -> nn.Module:
        return nn.Sequential(*(nn.Linear(width, width, device="meta") for _ in range(layers)))

    assert max_bucket_count(model(10, 1000)) == MANY_BUCKETS
    assert max_bucket_count(model(400, 1000)) == max_bucket_count(model(10, 10)) == FEW_BUCKETS


@pytest.mark.parametrize(
    ("feeds", "share", "rows"), [(DIGIT, 128, 16), (DIGIT, 12, 4), (DIGIT, 0.5, 1), (PHOTO, 128, 8)]
)
def test_a_share_of_samples_of_one_shape_holds_two_micro_batches(feeds: list[Feed], share: float, rows: int) -> None:
    assert fixed_shape_bucket(feeds, share).rows == rows

"""A local run knows that its frozen layers take time only in the first pass."""

from hydra_node.runner.local_training import Reading, seconds_left


def test_the_frozen_layers_count_only_until_the_first_pass_ends():
    assert seconds_left(Reading(1, 70, 60), Reading(11, 110, 95), first_pass=100, steps=800) == 89 * 3.5 + 789 * 0.5
    assert seconds_left(Reading(1, 70, 60), Reading(11, 110, 95), first_pass=100, steps=20) == 9 * 4


def test_a_cache_that_is_too_small_counts_to_the_end():
    assert seconds_left(Reading(100, 0, 0), Reading(110, 20, 15), first_pass=100, steps=800) == 690 * 2

"""Two strided maps compose into one that reaches the same elements, or not at all."""

import itertools
import random

import numpy as np

from hydra_node.compute.exact.gpu.access import Access
from hydra_node.compute.exact.gpu.source import Text
from tests.support.seeds import SEED


def elements(access):
    digits = itertools.product(*(range(length) for length, _ in access.runs))
    return [access.offset + int(np.dot(each, [stride for _, stride in access.runs])) for each in digits]


def random_access(draw):
    axes = [(draw.choice([1, 2, 3, 4, 6]), draw.choice([0, 1, 2, 3, 4, 6, 12])) for _ in range(draw.randint(1, 4))]
    return Access.of(draw.choice([0, 0, 1, 5]), axes)


def test_a_composition_reaches_the_elements_of_both_maps_in_turn():
    draw, composed = random.Random(SEED), 0
    for _ in range(3000):
        inner, outer = random_access(draw), random_access(draw)
        if max(elements(inner)) < outer.size and (both := inner.then(outer)):
            assert elements(both) == np.take(elements(outer), elements(inner)).tolist()
            composed += len(outer.runs) > 1
    assert composed > 100


def test_a_transposition_of_a_transposition_is_in_order():
    assert Access.of(0, [(6, 1), (4, 6)]).then(Access.of(0, [(4, 1), (6, 4)])) == Access.in_order(24)


def test_an_access_covers_a_tensor_exactly_if_it_permutes_it():
    draw = random.Random(SEED)
    for access in (random_access(draw) for _ in range(2000)):
        assert access.covers(access.size) == (sorted(elements(access)) == list(range(access.size)))


def test_a_multiplication_divides_every_position():
    draw = random.Random(SEED)
    for divisor in [*range(1, 70), 2**30, 2**30 + 1, 2**31 - 1, *(draw.randrange(1, 2**31) for _ in range(300))]:
        text = Text()
        text.divide("position", divisor)
        factor, shift = text.call(1, threads=1).numbers
        last_multiple = (2**31 - 1) // divisor * divisor
        for position in (0, divisor - 1, divisor, last_multiple - 1, last_multiple, 2**31 - 1):
            assert ((position * factor >> 32) + position) % 2**32 >> shift == position // divisor

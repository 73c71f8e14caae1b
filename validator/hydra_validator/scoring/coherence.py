"""Find the submitted items that are noise, because their words, columns, pixels, or prompt and reply do not fit.

Where it can, a check compares an item with a scrambled version of the same item or submission. Both share their
dialect, their population and their light, so none of these counts against the item. Each check takes the encoded
reference set and the `n` items of one submission, both in random order, and returns a mask (n,) of those that it
rejects. The measures that it reads are in `Rows.texture`.
"""

import itertools
import math
from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from hydra_node.protocol.campaigns.languages import ENGLISH, NO_LANGUAGE
from hydra_node.protocol.campaigns.policy import FLUENCY_TOKENS
from hydra_validator.scoring.flag_rates import percentile, rate, select_junk
from hydra_validator.scoring.linalg import invert, multiply, sum_rows
from hydra_validator.scoring.rows import Features, Integers, Mask, Rows, Values

_BLURRED, _STATIC = 0.45, 0.75  # photos have a sharpness of 1 to 2, and a grain below 0.5
_STEADY, _DULL = 0.5, 1.5  # a spoken word has an articulation of about 10, and noise one of about 0
# The shares of the clips that are dull: of honest speech, and of noise.
_DULL_SPEECH, _DULL_NOISE = 0.15, 0.9  # the first is in addition to the reference's own rate
_REVERSIBLE = {range(2, 4): 0.3, range(4, 7): 0.15, range(7, FLUENCY_TOKENS + 1): 0.05}
"""By their number of words, how often honest texts are assumed to read better backward, until the reference tells."""
# The assumed rates count as much as this many reference texts.
_PRIOR_TEXTS = 30
_DIALECT_RATE = 0.2  # how often a text may read better backward if the model lacks many words of its submission
_GAINS = [0, 3]  # the places in a texture of what the language model and the pairs of words find
# A reply is compared with this many other replies of its submission.
_OTHER_REPLIES = 4
# A table's numbers are cut into this many quantiles, so that pairs of them can be counted like categories.
_LEVELS = 5
_OTHER_PAIRS = 0.2  # the further share of conflicting rows in a rare class, which may be defined by unusual pairs
_MAX_PIXELS = 256
_RIDGE = 0.003  # of the mean variance of a pixel
_OTHER_SHAPES = 3  # how much farther away the images of a rare class may be
_NOISY = ((2, 0.25), (3.5, 0.02), (10, 0.0))
"""Multiples of the median distance, and the share of an absent group that exceeds them beyond the reference's."""


def reject_word_salad(reference: Rows, rows: Rows) -> Mask:
    """Return a mask (n,) of the submitted texts whose words seem to be in random order.

    A text is flagged if a language model finds it no likelier forward than backward. That is true of half of all
    shuffled texts, and of few real ones. For English, the pretrained model is trusted. For any other language, both
    that model and a model of the reference's word pairs are tried on the reference's texts in that language. The more
    of those real texts a model flags, the more flags a submission needs before any text is rejected.
    """
    rejected = np.zeros(len(rows), np.bool_)
    for language in set(rows.language):
        members = rows.language == language
        usual = reference.texture[reference.language == language]
        if language in (ENGLISH, NO_LANGUAGE):
            rejected[members] = _english_salad(usual, rows.texture[members])
        else:
            rejected[members] = _foreign_salad(usual, rows.texture[members])
    return rejected


def _english_salad(usual: Values, given: Values) -> Mask:
    gain, words, unknown, _ = given.T
    usual_gain, usual_words, usual_unknown, _ = usual.T
    # The model follows a dialect less well. Salad of the reference's own words gets no such allowance.
    strangeness = unknown.sum() / words.sum() - usual_unknown.sum() / max(1, usual_words.sum())
    dialect_rate = min(_DIALECT_RATE, 3 * strangeness)
    rejected = np.zeros(len(given), np.bool_)
    for lengths, prior in _REVERSIBLE.items():
        members = np.isin(words, lengths)
        flags = usual_gain[np.isin(usual_words, lengths)] < 0
        honest_rate = (flags.sum() + _PRIOR_TEXTS * prior) / (len(flags) + _PRIOR_TEXTS)
        honest_rate = max(honest_rate, dialect_rate)
        rejected[members] = select_junk(-gain[members], gain[members] < 0, honest_rate, 0.5)
    return rejected


def _foreign_salad(usual: Values, given: Values) -> Mask:
    rejected = np.zeros(len(given), np.bool_)
    for usual_gain, gain in zip(usual[:, _GAINS].T, given[:, _GAINS].T, strict=True):
        # A tie means that there was nothing to read. Without texts to go by, a model is taken to be guessing.
        members, flags = gain != 0, usual_gain[usual_gain != 0] < 0
        honest_rate = (flags.sum() + _PRIOR_TEXTS / 2) / (len(flags) + _PRIOR_TEXTS)
        rejected[members] |= select_junk(-gain[members], gain[members] < 0, honest_rate, 0.5)
    return rejected


def reject_blank_photos(reference: Rows, rows: Rows) -> Mask:
    """Return a mask (n,) of the submitted photos that show only a blur or static, unless the reference's do."""
    sharpness, grain = rows.texture.T
    usual_sharpness, usual_grain = reference.texture.T
    blurred = sharpness < min(_BLURRED, percentile(usual_sharpness, 2) / 2)
    static = grain > max(_STATIC, percentile(usual_grain, 98) * 1.25)
    return np.asarray(blurred | static)


def reject_blank_clips(reference: Rows, rows: Rows) -> Mask:
    """Return a mask (n,) of the submitted recordings that hold only noise, hum or silence.

    Nothing is rejected if the reference set consists of such steady sounds too.
    """
    usual, articulation = reference.texture[:, 0], rows.texture[:, 0]
    if len(usual) and percentile(usual, 50) < _DULL:
        return np.zeros(len(rows), np.bool_)
    is_dull = articulation < _DULL
    junk = select_junk(-articulation, is_dull, rate(usual < _DULL) + _DULL_SPEECH, _DULL_NOISE)
    return np.asarray((articulation < _STEADY) | (junk & is_dull))


def reject_unrelated_replies(reference: Rows, rows: Rows, unreadable: Sequence[str]) -> Mask:
    """Return a mask (n,) of the submitted conversations whose reply only echoes the prompt, or has nothing to do with
    it.

    A reply is flagged as unrelated if it is no nearer to its prompt than other replies of the submission are. In the
    `unreadable` languages, which the encoder does not know, only a literal echo can be recognized.
    """
    usual_distance, usual_excess = _measure_replies(reference.features)
    distance, excess = _measure_replies(rows.features)
    readable = ~np.isin(rows.language, unreadable)
    rejected = distance < np.where(readable, percentile(usual_distance, 5) / 4, min(1, percentile(usual_distance, 5)))
    if len(rows) <= _OTHER_REPLIES:  # each reply would be compared with itself
        return np.asarray(rejected)
    # An unrelated reply is the nearest of all the compared ones only by chance.
    junk_rate = _OTHER_REPLIES / (_OTHER_REPLIES + 1)
    rejected[readable] |= select_junk(excess[readable], excess[readable] >= 0, rate(usual_excess >= 0), junk_rate)
    return np.asarray(rejected)


def _measure_replies(features: Features) -> tuple[Integers, Integers]:
    """Return the squared distance (n,) from each prompt to its reply, and its excess over that to a few others."""
    prompts, replies = np.hsplit(features.astype(np.int32), 2)
    shifts = np.arange(_OTHER_REPLIES + 1) * len(features) // (_OTHER_REPLIES + 1)
    own, *others = (np.square(prompts - np.roll(replies, shift, axis=0)).sum(axis=1) for shift in shifts)
    return own, own - np.min(others, axis=0)


def reject_shuffled_rows(reference: Rows, rows: Rows, categories: int) -> Mask:
    """Return a mask (n,) of the submitted table rows that seem to be assembled from the cells of different rows.

    Such a row has pairs of values that are each common in the reference, but hardly ever occur together. Rare values
    cannot form such a pair. Nor does a pair count if it is characteristic of its submission: a reference may have many
    women and many engineers, and just lack the women who are engineers.

    The first `categories` columns of `Rows.texture` are categories, and the others are numbers.
    """
    known = _levels(reference.texture, reference.texture, categories)
    # A population may be smaller in every measure, so its numbers may also be read on a scale of its own.
    readings = [_levels(rows.texture, scale.texture, categories) for scale in (reference, rows)]
    given = min(readings, key=lambda levels: math.fsum(_conflict(known, levels)))
    usual = _conflict(known, known, left_out=1)
    conflict, junk = _conflict(known, given), _conflict(known, _shuffle(given))
    # A population with other proportions conflicts somewhat, but much more once its own columns are shuffled.
    limit = max(percentile(usual, 98), percentile(junk, 40))
    rejected = np.zeros(len(rows), np.bool_)
    # Judged together, the allowance of rare rows would excuse junk in the other classes.
    for members, allowance in ((~rows.rare, 0.0), (rows.rare, _OTHER_PAIRS)):
        own = conflict[members]
        rejected[members] = select_junk(own, own > limit, rate(usual > limit) + allowance, rate(junk > limit))
    return rejected


def _levels(table: Values, scale: Values, categories: int) -> Integers:
    """Replace the numbers of a `table` with levels that are equally common in `scale`."""
    edges = np.sort(scale, axis=0)[np.arange(1, _LEVELS) * len(scale) // _LEVELS]
    levels: Integers = (table[:, None] > edges).sum(axis=1)
    levels[:, :categories] = table[:, :categories]
    return levels


def _conflict(known: Integers, given: Integers, left_out: int = 0) -> Values:
    """Return how much the pairs of levels in each `given` row (n, k) are missing among the `known` rows."""
    levels = 1 + max(known.max(), given.max())
    conflict = np.zeros(len(given))
    for first, second in itertools.combinations(range(known.shape[1]), 2):
        table = np.bincount(known[:, first] * levels + known[:, second], minlength=levels * levels).reshape(levels, -1)
        left, right = given[:, first], given[:, second]
        expected = table.sum(axis=1)[left] * table.sum(axis=0)[right] / len(known)
        pairs = left * levels + right
        others = np.bincount(pairs)[pairs] - 1
        is_characteristic = others > 1 + 2 * expected * len(given) / len(known)
        conflict += np.where(is_characteristic, 0, _shortfall(expected, table[left, right] - left_out))
    return conflict


def _shuffle(table: NDArray[Any]) -> NDArray[Any]:
    """Take each column from another row."""
    return np.column_stack([np.roll(column, place) for place, column in enumerate(table.T)])


def _shortfall(expected: Values, observed: Integers) -> Values:
    """Return how clearly counts lie below a quarter of their expectation, on a scale that evens out Poisson noise."""
    gap: Values = np.sqrt(expected / 4) - np.sqrt(observed + 0.25)
    return np.square(np.maximum(0, gap))


def reject_noisy_pixels(reference: Rows, rows: Rows) -> Mask:
    """Return a mask (n,) of the submitted small images, such as 8 by 8 digits, that seem to be noise.

    An image is flagged if its Mahalanobis distance is a multiple of the usual one in the reference. The submission is
    measured from its own median, so another style of writing or drawing is no surprise.
    """
    known, given = _deviations(reference.features), _deviations(rows.features)
    scatter = multiply(known.T, known)
    ridge = max(1.0, _RIDGE * np.trace(scatter) / len(scatter))
    precision = invert(scatter + ridge * np.eye(len(scatter)))
    leverage, distance = (sum_rows(multiply(each, precision) * each) for each in (known, given))
    usual = leverage / (1 - leverage)  # as if each item were left out (Sherman and Morrison 1950)
    typical = percentile(usual, 50)
    distance[rows.rare] /= _OTHER_SHAPES
    rejected = np.zeros(len(rows), np.bool_)
    for factor, tolerance in _NOISY:
        limit = factor * typical
        rejected |= select_junk(distance, distance > limit, tolerance + rate(usual > limit), 0.7)
    return rejected


def _deviations(features: Features) -> Values:
    values = features[:, :_MAX_PIXELS].astype(np.int64)
    return np.asarray(values - np.rint(np.median(values, axis=0)))

"""Find the submitted items that are disguised copies. The earliest commitment on chain owns an item.

A copy is much nearer to its sources than to their neighbors. All three measures of *novelty* are therefore relative to
an item's neighbors, so that neither a crowded region nor a large campaign looks copied. They are near 0 for a copy.

- How far the item's appearance is from that of an earlier one (Lowe 2004).
- How far it is from an average of a few earlier ones.
- How little content it shares with its sources alone, in aligned pixels, in words or in cells.

Recordings are the exception. Two takes of a word are as near as a copy, so only their aligned detail counts.

The index holds a vector of a few hundred bytes for each item, and is searched exhaustively, like the flat index of
Johnson et al. 2019. That takes a few milliseconds for 36,000 clips. Only the nearest items' detail is then read from
disk. An approximate index would be faster still, but a contributor could crowd its cells to hide a copy's source.
"""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple, Self

import numpy as np
from numpy.typing import NDArray

from hydra_validator.scoring.feature_store import FeatureStore, StoredDetail
from hydra_validator.scoring.flag_rates import percentile, rate, select_junk
from hydra_validator.scoring.neighbors import FAR, nearest, smallest, squared_distances
from hydra_validator.scoring.rows import Features, Integers, Mask, Rows, Values

_TO_SOURCE, _TO_AVERAGE = 0, 1  # the places of the first two measures
_UNUSED = -1.0  # a limit that no novelty is below
# How many of the nearest indexed items are examined as possible sources of a copy.
_NEIGHBORS, _PHOTO_NEIGHBORS = 24, 256
_CLIP_NEIGHBORS = 24  # in appearance, and as many in meaning
_CLIP_LIMITS = (0.33, 0.4, 0.5)
"""The mismatch of an obvious copy, and at each of `_LEVELS`. Copies stay below 0.3, and two takes above 0.5."""
_BYSTANDER = 7  # the place of a neighbor that is no source
_AVERAGED, _SPLICED = 8, 2  # the most sources of one item
# How many reference items are compared with the others to learn the limits. Photos are slow to compare.
_CALIBRATION_ITEMS, _CALIBRATION_PHOTOS = 1024, 256
_REACH = 1.25  # of a limit, beyond which an item is no copy in any submission
_TRANSLATED, _TRANSLATED_RATE = 0.6, 0.8  # a limit on novelty in meaning, and the share of translations below it
_AT_ONCE = 128  # rows
_CERTAIN, _CLEAR = 0.08, 0.5  # bounds on the novelty of an obvious copy, as shares of the reference's median


class _Level(NamedTuple):
    """A limit on novelty, and the shares of honest items, of a crowded group and of copies that are below it.

    The limit is a `percent` of the reference, but at most `of_median` times its median: in a uniform reference,
    the slightest difference would be a low percentile.
    """

    percent: int
    of_median: float
    honest_rate: float
    crowded_rate: float
    copied_rate: float


_LEVELS = (_Level(3, 0.7, 0.04, 0.25, 0.55), _Level(15, 0.82, 0.25, 0.55, 0.85))
"""The first finds a few copies among honest items, and the second many that are well disguised."""


@dataclass(slots=True)
class DuplicateIndex:
    """An index of a campaign's reference set and of the items accepted so far, which finds near-copies of them.

    Create it with `fit`, or with `of_recordings` for speech.

    Attributes:
        store: Holds the bulky data by which photos and recordings are compared.
        buffer: The indexed items, the reference first, followed by room for more.
        size: The number of indexed items.
        reference_size: The number of reference items among them.
        obvious: For each of the three measures of novelty, the value (3,) up to which an item is always a copy.
        limits: For each of `_LEVELS`, the values (levels, 3) below which an item is flagged as a possible copy.
    """

    store: FeatureStore
    buffer: Rows
    size: int
    reference_size: int
    obvious: Values
    limits: Values

    @classmethod
    def of_recordings(cls, reference: Rows, store: FeatureStore) -> Self:
        """Return an index for finding copied recordings, with fixed limits. It starts with `reference`, which may be
        empty.
        """
        # How evenly the reference's speakers repeat a word says nothing about another speaker, so nothing is learned.
        fixed = np.array([(_UNUSED, _UNUSED, limit) for limit in _CLIP_LIMITS])
        return cls(store, store.store_details(reference), len(reference), len(reference), fixed[0], fixed[1:])

    @classmethod
    def fit(cls, reference: Rows, numbers: int, store: FeatureStore) -> Self:
        """Return an index for finding copied texts, images or table rows, which starts with the reference set.

        Its limits are learned from how much the distinct items of the reference resemble each other.

        Args:
            reference: The encoded reference set, in random order.
            numbers: How many features of `Rows.appearance` are numbers rather than categories.
            store: Where the bulky data of photos is kept.
        """
        reference = store.store_details(reference)
        are_photos = isinstance(reference.content[0], StoredDetail)
        count = _CALIBRATION_PHOTOS if are_photos else _CALIBRATION_ITEMS
        usual = []
        for place, distances in enumerate(_distances(reference.take(slice(count)), reference)):
            # An item must not find itself as its source.
            distances[:, place] = FAR
            usual.append(_novelty(store, reference, place, distances, len(reference)))
        obvious, limits = [], []
        for measure in np.array(usual).T:
            # Near-copies within the reference must not excuse all copies.
            median = percentile(measure, 50)
            obvious.append(np.clip(percentile(measure, 1) * 0.6, _CERTAIN * median, _CLEAR * median))
            distinct = measure[measure >= obvious[-1]]
            limits.append([min(percentile(distinct, level.percent), level.of_median * median) for level in _LEVELS])
        if are_photos:
            # Different things before one background have similar thumbnails, so only obvious cases count.
            limits[_TO_SOURCE] = limits[_TO_AVERAGE] = [_UNUSED] * len(_LEVELS)
        elif numbers <= 2 * _AVERAGED:
            # With so few numbers, real people lie between each other, and often next to each other.
            obvious[_TO_AVERAGE] = _UNUSED
            limits[_TO_AVERAGE] = [_UNUSED] * len(_LEVELS)
            limits[_TO_SOURCE][0] /= 2
        return cls(store, reference, len(reference), len(reference), np.array(obvious), np.array(limits).T)

    @property
    def reference(self) -> Rows:
        """The encoded items of the sponsor's reference set, without those that were added later."""
        return self.buffer.take(slice(self.reference_size))

    def find(self, rows: Rows) -> tuple[Mask, Values]:
        """Find the items of one submission that are near-copies of indexed items or of each other. Nothing is added.

        Returns:
            A mask (n,) of the copies, and each item's novelty (n,), which is suspicious below 1.
        """
        pool = self._followed_by(rows)
        is_source = np.arange(len(pool)) < self.size
        novelty, crowding = np.zeros((len(rows), 3)), np.zeros(len(rows))
        for index, to_all in enumerate(_distances(rows, pool)):
            place = self.size + index
            distances = np.where(is_source, to_all, FAR)
            novelty[index] = _novelty(self.store, pool, place, distances, self.reference_size)
            neighbors = _nearest(distances[-1], _NEIGHBORS)
            crowding[index] = len(neighbors) / max(1, int((neighbors < self.reference_size).sum()))
            # Many copies of one source would otherwise make each other look ordinary.
            is_source[place] = (novelty[index] > self.obvious).all()

        copies = ~is_source[self.size :]
        # A resemblance by chance is the likelier, the more items have joined the reference's in that region. The first
        # measure is affected least, since both of its distances shrink.
        factors = np.array([np.sqrt(crowding), crowding, crowding]) * self._brevity(rows)
        for level, limits in zip(_LEVELS, self.limits, strict=True):
            for measure, limit, factor in zip(novelty.T, limits, factors, strict=True):
                honest_rate = np.minimum(level.crowded_rate, factor * level.honest_rate)
                junk = select_junk(-measure, measure < limit, honest_rate, level.copied_rate)
                copies |= junk & (measure < _REACH * limit)
        used = self.limits[0] > 0
        return copies, (novelty[:, used] / self.limits[0, used]).min(axis=1, initial=np.inf)

    def find_translations(self, rows: Rows) -> Mask:
        """Return a mask (n,) of one submission's texts that are translations of reference texts.

        The features must come from a multilingual encoder.
        """
        if not rows:
            return np.zeros(0, np.bool_)
        public = self.reference.features
        usual = _distance_ratio(nearest(public[:_AT_ONCE], public, _BYSTANDER + 1, leave_one_out=True))
        novelty = _distance_ratio(nearest(rows.features, public, _BYSTANDER + 1))
        return select_junk(-novelty, novelty < _TRANSLATED, rate(usual < _TRANSLATED), _TRANSLATED_RATE)

    def add(self, rows: Rows) -> None:
        """Add accepted items to the index, so that later copies of them are found."""
        self.size = len(self._followed_by(rows))

    def _followed_by(self, rows: Rows) -> Rows:
        """Return the indexed items and then `rows`, without copying the former. The next call overwrites the latter."""
        # No comparison reads the texture, which a language model adds to a submission's texts, and not to the index's.
        blank = np.zeros((len(rows), self.buffer.texture.shape[1]))
        rows = self.store.store_details(replace(rows, texture=blank))
        end = self.size + len(rows)
        if end > len(self.buffer):
            known = self.buffer.take(slice(self.size))
            self.buffer = Rows.join([known, rows, known])  # the second copy only makes room
        self.buffer.put(self.size, rows)
        return self.buffer.take(slice(end))

    def _brevity(self, rows: Rows) -> Values:
        """Return how much likelier each item is to recur by chance because it has few words or cells."""
        if not self.reference_size or isinstance(self.reference.content[0], StoredDetail):
            return np.ones(len(rows))
        usual = percentile(np.array([len(each) for each in self.reference.content]), 50)
        sizes = np.array([max(1, len(each)) for each in rows.content])
        return np.asarray(np.square(np.maximum(1, usual / sizes)))


def _distances(rows: Rows, pool: Rows) -> Iterator[Integers]:
    """Yield each row's squared distances (1 or 2, m) to the pool: in appearance, and in signature if it has one."""
    for start in range(0, len(rows), _AT_ONCE):
        part = rows.take(slice(start, start + _AT_ONCE))
        distances = [squared_distances(part.appearance, pool.appearance)]
        if part.signature.size:
            distances.append(squared_distances(part.signature, pool.signature))
        yield from np.stack(distances, axis=1)


def _novelty(
    store: FeatureStore, pool: Rows, place: int, distances: Integers, reference_size: int
) -> tuple[float, float, float]:
    """Measure the item at `place` against those of the `pool` whose `distances` are not `FAR`."""
    content = pool.content[place]
    if isinstance(content, StoredDetail) and not content.is_photo:
        in_turn = np.column_stack([_nearest(each, _CLIP_NEIGHBORS) for each in distances]).ravel()
        earlier = [pool.content[each] for each in dict.fromkeys(in_turn)]
        return 1.0, 1.0, store.mismatch(content, earlier) if earlier else 1.0
    neighbors = _nearest(distances[0], _NEIGHBORS)
    to_source = math.sqrt(distances[0, neighbors[0]] / max(1, distances[0, neighbors[_BYSTANDER]]))
    # The reference is public, so it holds the likeliest sources, even when later items are nearer.
    public = _nearest(distances[0, :reference_size], _NEIGHBORS)
    to_average = min(
        _distance_to_average(pool.appearance[place], pool.appearance[each]) for each in (neighbors, public)
    )
    if isinstance(content, StoredDetail):
        candidates = pool.content[_nearest(distances[1], _PHOTO_NEIGHBORS)]
        return to_source, to_average, store.mismatch(content, list(candidates))
    # Nearly any row consists of cells of two others, so only texts and images count as spliced.
    sources = 1 if pool.signature.size else _SPLICED
    candidates = pool.content[_nearest(distances[-1], _NEIGHBORS)]
    return to_source, to_average, _own_share(content, list(candidates), sources)


def _distance_ratio(squared: Integers) -> Values:
    """Return the distance (n,) to the nearest neighbor relative to that to a bystander, given both in order."""
    return np.asarray(np.sqrt(squared[:, 0] / np.maximum(1, squared[:, _BYSTANDER])))


def _nearest(distances: Integers, count: int) -> Integers:
    places = smallest(distances, count)
    return places[distances[places] < FAR]


def _distance_to_average(row: Features, neighbors: Features) -> float:
    """Return the distance to the best average of a few `neighbors`, relative to that between them.

    The neighbors are chosen greedily, as in kernel herding (Chen et al. 2010).
    """
    offsets = neighbors.astype(np.float64) - row
    products = offsets @ offsets.T  # whole numbers, exact in any order
    squares = np.diagonal(products)
    best, square_of_sum, growth = math.inf, 0.0, squares.copy()
    for count in range(1, _AVERAGED + 1):
        chosen = growth.argmin()
        square_of_sum += growth[chosen]
        growth += 2 * products[chosen]
        best = min(best, square_of_sum / (count * count))
    between = squares[:, None] + squares - 2 * products
    return math.sqrt(best / max(1.0, percentile(between.ravel(), 50)))


def _own_share(tokens: NDArray[np.uint32], neighbors: Sequence[NDArray[np.uint32]], sources: int) -> float:
    """Return the share of an item's words or cells that its likeliest sources lack. Common ones count less."""
    if not len(tokens):
        return 0.0
    owners = np.repeat(np.arange(len(neighbors)), [len(each) for each in neighbors])
    theirs = np.concatenate(neighbors)
    places = np.searchsorted(tokens, theirs) % len(tokens)
    found = tokens[places] == theirs
    shared = np.zeros((len(neighbors), len(tokens)), np.bool_)
    shared[owners[found], places[found]] = True

    unit = 1 << 16
    weights = unit // np.square(np.maximum(1, shared.sum(axis=0)))
    left = np.ones(len(tokens), np.bool_)
    for _ in range(sources):
        left &= ~shared[(shared @ (weights * left)).argmax()]
    own = unit * int(left.sum()) + unit // 2  # never 0, since a short item can recur by chance
    return own / (own + int(weights[~left].sum()))

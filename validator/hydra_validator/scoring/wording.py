"""Was a text written from an older one, by changing words, leaving some out or adding others?

Two texts are alike by the share of their runs of five letters that they have in common, which MinHash estimates: of 128
hash functions, how many have the same least value over both (Broder 1997; the library is datasketch).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Self

import numpy as np
from datasketch import MinHash

from hydra_validator.scoring.rows import Integers, Mask
from hydra_validator.scoring.rule import RULE, Rule

HASHES = 128
_RUN = 5  # letters
_BANDS = 42, 3  # texts with three equal hashes in one of 42 places are compared in full: 94 % of those 40 % alike


@dataclass(frozen=True, slots=True)
class Wording:
    """The calibrated signal; `radius` is by how many of 128 hashes a copy may differ."""

    reference: tuple[MinHash, ...]
    radius: int

    @classmethod
    def fit(cls, reference: Sequence[str], rule: Rule = RULE) -> Self:
        """The radius is a part of what lies between the reference's own texts, and never more than `wording_radius`."""
        sketches = tuple(_sketch(text) for text in reference)
        own = sorted(_differences(sketches, 0, later=True))
        part, whole = rule.wording_part
        gap = own[len(own) * rule.near_quantile[0] // rule.near_quantile[1]]
        return cls(sketches, min(rule.wording_radius, gap * part // whole))

    def rejects(self, texts: Sequence[str]) -> Mask:
        """Which texts were written from an earlier one of them or from the reference."""
        sketches = [*self.reference, *(_sketch(text) for text in texts)]
        return np.fromiter(_differences(sketches, len(self.reference), later=False), np.int64) <= self.radius


def _sketch(text: str) -> MinHash:
    plain = " ".join(text.lower().split())
    # The scheme is named, since other releases of the library have other defaults.
    sketch = MinHash(HASHES, seed=1, scheme="affine32")
    sketch.update_batch({plain[i : i + _RUN].encode() for i in range(max(1, len(plain) - _RUN + 1))})
    return sketch


def _differences(sketches: Sequence[MinHash], start: int, *, later: bool) -> Iterator[int]:
    """Yield, for each text from `start` on, the fewest hashes in which it differs from another that shares a band.

    Only earlier texts count, unless `later`. Crafted texts all share bands, so pairs must not be visited in Python, as
    datasketch's MinHashLSH does: that would exceed the time that `campaigns.capacity` allows.
    """
    hashes, (bands, width) = np.array([sketch.hashvalues for sketch in sketches], dtype=np.uint32), _BANDS
    buckets: dict[int, list[Integers]] = defaultdict(list)
    for band in np.split(hashes[:, : bands * width], bands, axis=1):
        order = np.lexsort(band.T)
        for members in np.split(order, np.flatnonzero(np.diff(band[order], axis=0).any(axis=1)) + 1):
            for place in members.tolist() if len(members) > 1 else ():
                buckets[place].append(members)
    for place in range(start, len(hashes)):
        others = np.zeros(len(hashes), dtype=np.bool_)
        for members in buckets[place]:
            others[members if later else members[: members.searchsorted(place)]] = True
        others[place] = False
        yield int((hashes[others] != hashes[place]).view(np.uint8).sum(axis=1, dtype=np.uint8).min(initial=HASHES))

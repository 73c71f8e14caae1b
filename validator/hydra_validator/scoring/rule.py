"""The constants of the scoring rule, in one place, so that a report can name the rule it followed."""

from __future__ import annotations

from dataclasses import dataclass

from hydra_node.campaigns.policy import MIN_ITEMS


@dataclass(frozen=True, slots=True)
class Rule:
    """Every constant that decides an item's fate. Fractions are (numerator, denominator).

    The values were chosen on scikit-learn's digits and, for validity, on the sets that benchmarks/data_quality.py was
    first run on; none depends on a campaign. docs/explanation/scoring.md gives the effect of each on honest data.
    """

    name: str = "hydra-score-4"
    typical: int = 10  # core items whose mean distance says how typical an item is
    core: tuple[int, int] = (9, 10)  # share of the reference that the isolation forest finds least strange
    trees: int = 100
    folds: int = 2  # the forest that scores a reference item has not seen it
    tail: tuple[int, int] = (1, 100)  # share of the reference that the summed strangeness would reject
    nearest_tail: tuple[int, int] = (1, 50)  # share that the distance to the nearest item alone would reject
    near_quantile: tuple[int, int] = (5, 100)  # of the reference's nearest-neighbour distances ...
    near_divisor: int = 2  # ... of which this part is the near-duplicate radius
    crop_part: tuple[int, int] = (1, 3)  # the same for images that are cut out of others ...
    crop_radius: int = 40_000  # ... and the most it may be, in parts of crops.LIKE
    wording_part: tuple[int, int] = (3, 4)  # the same for texts that are written from others ...
    wording_radius: int = 76  # ... of wording.HASHES
    class_neighbours: int = 3  # reference items of a class that say how far it is
    doubt: int = 1100  # thousandths: an item's own class may be this much further than the nearest other
    derived_low: int = 20  # hundredths of honest items that have a low rank: a submission must not surely have ...
    derived_share: int = 30  # ... more than so many hundredths ...
    derived_half_deviations: int = 3  # ... by so many halves of a standard deviation
    least_items: int = MIN_ITEMS  # a submission with fewer good ones cannot show that it was not made from others
    least_accepted: tuple[int, int] = (1, 10)  # a submission with fewer good items earns nothing
    bonus: int = 25  # hundredths that items of the class rarest in the reference earn more
    buckets: int = 64  # the best score of an item


RULE = Rule()

"""Trace and forfeit: how often a browser is checked, and how much of its pay is held back. Pure; amounts are in wei.

A false result that goes unchecked can get the gateway convicted, which costs it the *liability* L. A browser's *bond* H
is certified pay that the gateway still holds. The liar loses it either way: at once if the result is checked, and
otherwise when the gateway traces the accused step. So a result is checked with the probability

    p = 1 - H / L,  at which the expected loss (1 - p) * L equals the forfeit H.

The liar can win at most a quarter of that loss, by accusing the gateway itself. Since the rule is linear, spreading
a bond over many keys changes nothing.
"""

from collections.abc import Mapping
from typing import NamedTuple, Self

import msgspec

from hydra_node.protocol.jobs import pace
from hydra_node.protocol.jobs.head import LEAD_SEGMENTS
from hydra_node.protocol.jobs.job import StoredJob

BASIS_POINTS = 10_000


class WageTerms(msgspec.Struct, frozen=True):
    """What a gateway offers its browsers in one job.

    Attributes:
        rate: The job's pay for a sample.
        liability: The most that a conviction costs the gateway: its stake, and the pay for its uncertified steps.
        commission: The gateway's share of the pay for its browsers' samples, in basis points.
    """

    rate: int
    liability: int
    commission: int

    @classmethod
    def of(cls, job: StoredJob, commission: int) -> Self:
        """Return the terms for a job, in which the gateway may come to compute every sample."""
        rate = job.terms.rate_per_sample
        uncertified_steps = LEAD_SEGMENTS * pace.segment_steps(job.spec, job.terms)
        return cls(rate, job.terms.stake + uncertified_steps * job.spec.global_batch * rate, commission)

    def wage(self, samples: int) -> int:
        """Return a browser's pay for certified `samples`."""
        return samples * self.rate * (BASIS_POINTS - self.commission) // BASIS_POINTS


class Release(NamedTuple):
    """What becomes of a browser's money when a job ends: the `bond` that stays, and the `payment` that is sent."""

    bond: int
    payment: int


def check_probability(terms: WageTerms, backing: int, samples: int, floor: float) -> float:
    """Return the probability with which to recompute a result.

    Args:
        terms: The wages that the gateway offers in the job.
        backing: The browser's bond in this job, plus the amount for which the operator vouches.
        samples: The most samples that the result covers.
        floor: The lowest probability, however large the bond.
    """
    if not backing:
        return 1.0
    wage = terms.wage(samples)
    against_sabotage = 1 - backing / (terms.liability + wage)
    # A lie that nobody accuses is never traced. The checks alone must then outweigh the wage for no work.
    against_laziness = wage / (wage + backing)
    return max(floor, against_sabotage, against_laziness)


def within(claims: Mapping[str, int], available: int) -> dict[str, int]:
    """Return the claims, cut in proportion if they exceed what is `available`.

    A hostile sponsor can have a step computed many times and pay for it once. Without the cut, its own browsers could
    empty the gateway's wallet.
    """
    total = sum(claims.values())
    if total <= available:
        return dict(claims)
    return {signer: claim * available // total for signer, claim in claims.items()}


def release(bond: int, wages: int, wanted_bond: int, min_payout: int) -> Release:
    """Fill a `bond` from new `wages`, and pay the rest unless it is not worth the gas.

    The bond never shrinks here, or one job with a small stake would undo a browser's standing for the next.
    """
    missing = max(0, wanted_bond - bond)
    payment = wages - missing
    if payment < min_payout:
        return Release(bond + wages, 0)
    return Release(bond + missing, payment)

"""How a gateway divides a job's pay among its browsers. The functions are pure, and amounts are in wei."""

from collections.abc import Mapping

import msgspec

BASIS_POINTS = 10_000


class WageTerms(msgspec.Struct, frozen=True):
    """What a gateway offers its browsers in one job.

    Attributes:
        rate: The job's pay for a sample.
        commission: The gateway's share of the pay for its browsers' samples, in basis points.
    """

    rate: int
    commission: int

    def wage(self, samples: int) -> int:
        """Return a browser's pay for certified `samples`."""
        return samples * self.rate * (BASIS_POINTS - self.commission) // BASIS_POINTS


def within(claims: Mapping[str, int], available: int) -> dict[str, int]:
    """Return the claims, cut in proportion if they exceed what is `available`.

    A hostile sponsor can have a step computed many times and pay for it once. Without the cut, the wages for that step
    could empty the gateway's wallet.
    """
    total = sum(claims.values())
    if total <= available:
        return dict(claims)
    return {signer: claim * available // total for signer, claim in claims.items()}

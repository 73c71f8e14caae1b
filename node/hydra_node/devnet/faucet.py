"""The rate limits of a shared devnet's faucet, as pure functions. Times are in Unix seconds."""

from collections.abc import Sequence

import msgspec

from hydra_node.chain.amounts import HYDRA_TOKEN
from hydra_node.errors import HydraError

METHOD = "hydra_requestFunds"
"""The JSON-RPC method. It takes an account."""
TOKENS = 1000 * HYDRA_TOKEN.unit
PERIOD_SECONDS = 24 * 3600
MAX_PER_HOST = 3
MAX_TOTAL = 100


class FaucetLimitError(HydraError):
    """The faucet has reached a limit for the period."""


class FaucetPayment(msgspec.Struct, frozen=True):
    """A payment to `account`, requested from `host`: a private IP address or a public subnet."""

    account: str
    host: str
    at: float


def admit(earlier: Sequence[FaucetPayment], wanted: FaucetPayment) -> list[FaucetPayment] | None:
    """Return the period's grants including `wanted`, or None if its account has one. Raises FaucetLimitError."""
    recent = [grant for grant in earlier if wanted.at - grant.at < PERIOD_SECONDS]
    if any(grant.account == wanted.account for grant in recent):
        return None
    if [grant.host for grant in recent].count(wanted.host) >= MAX_PER_HOST:
        raise FaucetLimitError(f"the faucet funds {MAX_PER_HOST} accounts a day for each machine")
    if len(recent) >= MAX_TOTAL:
        raise FaucetLimitError(f"the faucet funds {MAX_TOTAL} accounts a day")
    return [*recent, wanted]

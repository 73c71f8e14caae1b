"""The identity of a browser, which the gateway's protocol authenticates and its ledger pays."""

from typing import NamedTuple


class Visitor(NamedTuple):
    """The lowercase addresses that sign a browser's results and that receive its pay."""

    signer: str
    payout: str

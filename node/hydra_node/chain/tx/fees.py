"""Transaction fees: EIP-1559 if blocks have a base fee, otherwise a legacy gas price."""

from __future__ import annotations

from dataclasses import dataclass

from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.rpc.errors import RpcError

_BUMP = (5, 4)  # nodes require at least +10% for a replacement; +25% is accepted everywhere


@dataclass(frozen=True, slots=True)
class Fees:
    """Max fee (`limit`) and priority fee (`tip`) in wei per gas. If `tip` is None, `limit` is a legacy gas price."""

    limit: int
    tip: int | None

    def fields(self) -> dict[str, int]:
        """Return the fee fields of a transaction."""
        if self.tip is None:
            return {"gasPrice": self.limit}
        return {"type": 2, "maxFeePerGas": self.limit, "maxPriorityFeePerGas": self.tip}

    def bumped(self, market: Fees) -> Fees:
        """Return the fees for a replacement: 25% more, or the market rate if that is higher."""
        numerator, denominator = _BUMP
        limit = max(self.limit * numerator // denominator + 1, market.limit)
        if self.tip is None or market.tip is None:
            return Fees(limit, self.tip)
        return Fees(limit, max(self.tip * numerator // denominator + 1, market.tip))

    def capped(self, limit: int) -> Fees:
        return Fees(min(self.limit, limit), None if self.tip is None else min(self.tip, limit))


def market_fees(rpc: Rpc) -> Fees:
    """Return fees that suffice for prompt inclusion even if the base fee doubles."""
    base = rpc.w3.eth.get_block("latest").get("baseFeePerGas")
    if base is None:
        return Fees(limit=rpc.w3.eth.gas_price, tip=None)
    try:
        tip: int = rpc.w3.eth.max_priority_fee
    except RpcError:
        tip = rpc.w3.eth.gas_price - base
    tip = max(tip, 1)  # rollups suggest zero, which the pools of most clients refuse
    return Fees(limit=2 * base + tip, tip=tip)

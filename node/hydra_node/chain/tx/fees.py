"""What a transaction offers to pay: the price of gas, and what a rollup charges for publishing its data.

The charges of rollups are measured, so no list of chains is needed.
"""

from __future__ import annotations

from dataclasses import dataclass

from eth_abi.abi import encode
from eth_utils.abi import function_signature_to_4byte_selector

from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.rpc.errors import RpcError
from hydra_node.chain.rpc.schema import to_int

_BUMP_PERCENT = 125  # nodes require at least +10% for a replacement; +25% is accepted everywhere
TRANSFER_GAS = 21_000
OP_FEE_ORACLE = "0x420000000000000000000000000000000000000F"
_NO_CODE = "0x000000000000000000000000000000000000dEaD"
_GAS_PER_BYTE = 16
_GAS_PER_ZERO_BYTE = 4
_MARGIN = 2  # a rollup's charges follow the price of another chain

DEFAULT_MAX_FEE = 2 * 10**16
"""The most wei that one transaction may cost, unless the user sets another cap."""
URGENT_FACTOR = 10
URGENT_CALLS = frozenset(
    {
        "Voting.report",
        "Voting.commit",
        "Voting.reveal",
        "Settlements.advance",
        "Settlements.appeal",
        "StakeManager.renew",
        "TrainingRegistry.certify",
        "TrainingRegistry.restart",
        "TrainingRegistry.accuse",
        "SubmissionRegistry.reveal",
    }
)


def fee_cap(title: str, max_fee: int) -> int:
    """Return the most wei that the call with this title may cost under the user's `max_fee`.

    Missing the deadline of an urgent call loses a bond, pay or votes, or lets a false result stand. Under a single cap,
    a node would accept a duty just below it, and fail that duty after the slightest rise of the price.
    """
    return max_fee * URGENT_FACTOR if title in URGENT_CALLS else max_fee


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
        limit = max(self.limit * _BUMP_PERCENT // 100 + 1, market.limit)
        if self.tip is None or market.tip is None:
            return Fees(limit, self.tip)
        return Fees(limit, max(self.tip * _BUMP_PERCENT // 100 + 1, market.tip))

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


def current_price(market: Fees) -> int:
    """Return the wei per gas that `market_fees` would pay now, without their room for a higher base fee."""
    if market.tip is None:
        return market.limit
    base = (market.limit - market.tip) // 2
    return base + market.tip


def data_gas(rpc: Rpc, sender: str, data: bytes) -> int:
    """Return the gas to allow for a transaction's data beyond the EVM's own charge. Arbitrum bills them this way."""
    if rpc.is_local:
        return 0
    transfer = {"from": sender, "to": _NO_CODE, "data": f"0x{data.hex()}"}
    estimate = to_int(rpc.request("eth_estimateGas", transfer, "latest"))
    zeros = data.count(0)
    intrinsic = TRANSFER_GAS + _GAS_PER_ZERO_BYTE * zeros + _GAS_PER_BYTE * (len(data) - zeros)
    return _MARGIN * max(0, estimate - intrinsic)


def data_fee(rpc: Rpc, data: bytes) -> int:
    """Return the wei to allow for the L1 data fee, which OP Stack chains take from the balance on top of the gas."""
    if rpc.is_local:
        return 0
    query = function_signature_to_4byte_selector("getL1Fee(bytes)") + encode(["bytes"], [data])
    answer = rpc.request("eth_call", {"to": OP_FEE_ORACLE, "data": f"0x{query.hex()}"}, "latest")
    return _MARGIN * int.from_bytes(bytes.fromhex(answer[2:]))  # other chains have no code there, and return nothing

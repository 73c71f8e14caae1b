"""What a transaction offers to pay: the price of gas, and what a rollup charges for publishing its data.

The charges of rollups are measured, so no list of chains is needed.
"""

from dataclasses import dataclass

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
    """Return the most wei that a transaction may cost in gas: the user's `max_fee`, or ten times that if it is urgent.

    `title` names the call, such as "Voting.reveal". A call is urgent if missing its deadline loses a bond, pay or
    votes, or lets a false result stand. With one cap for all calls, a validator could accept a job while gas costs just
    less than the cap, and be unable to vote on that job after the slightest rise of the price.
    """
    return max_fee * URGENT_FACTOR if title in URGENT_CALLS else max_fee


@dataclass(frozen=True, slots=True)
class Fees:
    """The gas price that a transaction offers, in wei per gas.

    Attributes:
        limit: The EIP-1559 maximum fee or, if `tip` is None, the legacy gas price.
        tip: The EIP-1559 priority fee.
    """

    limit: int
    tip: int | None

    def fields(self) -> dict[str, int]:
        """Return the gas price as the fields of a transaction dictionary, in the EIP-1559 or the legacy format."""
        if self.tip is None:
            return {"gasPrice": self.limit}
        return {"type": 2, "maxFeePerGas": self.limit, "maxPriorityFeePerGas": self.tip}

    def bumped(self, market: Fees) -> Fees:
        """Return the gas price for replacing a stuck transaction: 25% more, or the `market` price if higher."""
        limit = max(self.limit * _BUMP_PERCENT // 100 + 1, market.limit)
        if self.tip is None or market.tip is None:
            return Fees(limit, self.tip)
        return Fees(limit, max(self.tip * _BUMP_PERCENT // 100 + 1, market.tip))

    def capped(self, limit: int) -> Fees:
        """Return these fees with both the maximum fee and the tip lowered to at most `limit` wei per gas."""
        return Fees(min(self.limit, limit), None if self.tip is None else min(self.tip, limit))


def market_fees(rpc: Rpc) -> Fees:
    """Ask the chain for a gas price that gets a transaction mined promptly, even if the base fee doubles meanwhile."""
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
    """Return the wei per gas that a transaction pays now, given a result of `market_fees`, which includes headroom."""
    if market.tip is None:
        return market.limit
    base = (market.limit - market.tip) // 2
    return base + market.tip


def data_gas(rpc: Rpc, sender: str, data: bytes) -> int:
    """Estimate the extra gas that a rollup such as Arbitrum charges for a transaction's `data`, with a margin.

    The result is about zero on chains that charge only what the EVM does.
    """
    if rpc.is_local:
        return 0
    transfer = {"from": sender, "to": _NO_CODE, "data": f"0x{data.hex()}"}
    estimate = to_int(rpc.request("eth_estimateGas", transfer, "latest"))
    zeros = data.count(0)
    intrinsic = TRANSFER_GAS + _GAS_PER_ZERO_BYTE * zeros + _GAS_PER_BYTE * (len(data) - zeros)
    return _MARGIN * max(0, estimate - intrinsic)


def data_fee(rpc: Rpc, data: bytes) -> int:
    """Estimate the wei that an OP Stack rollup charges on top of gas to publish a transaction's `data`, with a margin.

    The result is zero on other chains.
    """
    from eth_abi.abi import encode
    from eth_utils.abi import function_signature_to_4byte_selector

    if rpc.is_local:
        return 0
    query = function_signature_to_4byte_selector("getL1Fee(bytes)") + encode(["bytes"], [data])
    answer = rpc.request("eth_call", {"to": OP_FEE_ORACLE, "data": f"0x{query.hex()}"}, "latest")
    return _MARGIN * int.from_bytes(bytes.fromhex(answer[2:]))  # other chains have no code there, and return nothing

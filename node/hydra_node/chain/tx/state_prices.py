"""Measure what a chain charges for new state, so that the gas limits which cannot be estimated follow its prices.

Hydra's fixed limits are stated for 200 gas a byte of code and 22,100 a new storage slot. EIP-8037 multiplies those by
about 8 and 5, and lets a transaction's new state exceed the cap of EIP-7825. No request tells which rules a chain
has, and they change at its forks. So the chain is asked to estimate three tiny programs. These functions block.
"""

import time
from typing import NamedTuple
from weakref import WeakKeyDictionary

from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.rpc.schema import to_int

_EXECUTION_CAP = 2**24  # EIP-7825
_PROBE_BYTES, _PROBE_SLOTS = 2048, 16
_TOLERANCE = 1.25  # nodes round their estimates up
_CACHE_SECONDS = 600


class StatePrices(NamedTuple):
    """The gas that a chain charges for one byte of a new contract's code, and for one new storage slot."""

    code_byte: int
    slot: int

    def scale(self, gas: int) -> int:
        """Return what a limit of `gas` at the `BASE_PRICES` is at these prices, if all of it may go to new slots."""
        return gas * self.slot // BASE_PRICES.slot


BASE_PRICES = StatePrices(code_byte=200, slot=22_100)
"""Ethereum's prices before EIP-8037, which devnets and hosted networks have. No limit is lowered below them."""

_measured: WeakKeyDictionary[Rpc, tuple[float, StatePrices]] = WeakKeyDictionary()


def measure(rpc: Rpc) -> StatePrices:
    """Ask a chain for its present prices of new state. Raises RpcError."""
    if rpc.is_local:
        return BASE_PRICES
    stores = "".join(f"600160{slot:02x}55" for slot in range(_PROBE_SLOTS))  # PUSH1 1, PUSH1 slot, SSTORE
    deposit = f"61{_PROBE_BYTES:04x}6000f3"  # PUSH2 size, PUSH1 0, RETURN

    def estimate(program: str) -> int:
        # All have one length, so that a rollup's charge for their data drops out of the differences.
        return to_int(rpc.request("eth_estimateGas", {"data": "0x" + program.ljust(len(stores), "0")}, "latest"))

    empty = estimate("")
    found = (estimate(deposit) - empty) // _PROBE_BYTES, (estimate(stores) - empty) // _PROBE_SLOTS
    prices = StatePrices(*(new if new > _TOLERANCE * old else old for new, old in zip(found, BASE_PRICES, strict=True)))
    _measured[rpc] = time.monotonic(), prices
    return prices


def recent(rpc: Rpc) -> StatePrices:
    """Return a chain's prices of new state as of the last ten minutes. Raises RpcError."""
    known = _measured.get(rpc)
    return known[1] if known and time.monotonic() < known[0] + _CACHE_SECONDS else measure(rpc)


def fit(rpc: Rpc, gas: int) -> int:
    """Return `gas`, or the most that one transaction may have on this chain if that is less. Raises RpcError."""
    if gas <= _EXECUTION_CAP:
        return gas
    if measure(rpc) == BASE_PRICES:
        return _EXECUTION_CAP
    return min(gas, rpc.w3.eth.get_block("latest").get("gasLimit", gas))

"""What rollups charge for publishing a transaction's data. Both are measured, so no list of chains is needed."""

from __future__ import annotations

from eth_abi.abi import encode
from eth_utils.abi import function_signature_to_4byte_selector

from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.rpc.schema import to_int

TRANSFER_GAS = 21_000
OP_FEE_ORACLE = "0x420000000000000000000000000000000000000F"
_NO_CODE = "0x000000000000000000000000000000000000dEaD"
_GAS_PER_BYTE = 16
_GAS_PER_ZERO_BYTE = 4
_MARGIN = 2  # both follow the price of another chain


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

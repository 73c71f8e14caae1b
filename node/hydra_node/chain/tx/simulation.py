"""Dry runs of a call: before it is signed, to find its gas limit; after it has failed, to find the reason."""

from collections.abc import Mapping
from typing import Any

from eth_utils.address import to_checksum_address

from hydra_node.chain.abi.reverts import RevertedError, decode_revert, revert_data
from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.rpc.errors import INSUFFICIENT_FUNDS, RpcError
from hydra_node.chain.tx.transactions import ContractCall, InsufficientFundsError, TransactionRejectedError

MAX_TRANSACTION_GAS = 2**24  # EIP-7825
_GAS_PERCENT = 120  # of the estimate, since the state may change before the call is mined


def simulate(rpc: Rpc, sender: str, call: ContractCall) -> int:
    """Run a call on the latest state and return its gas limit.

    Raises:
        RevertedError: The call reverted.
        TransactionRejectedError: The node could not run it, for example because of an `InsufficientFundsError`.
    """
    fields = _fields(sender, call)
    try:
        if call.address is not None:
            rpc.w3.eth.call(fields, "latest")
        if call.gas is not None and rpc.is_local:
            return call.gas
        estimate = rpc.w3.eth.estimate_gas(fields, "latest")
    except RpcError as error:
        data = revert_data(error)
        if data is not None:
            raise decode_revert(call.title, data, error.message) from None
        if error.matches(INSUFFICIENT_FUNDS):
            raise InsufficientFundsError(rpc.chain_id, sender, call.title) from None
        raise TransactionRejectedError(f"cannot send {call.title}: {error.what}") from None
    if estimate > MAX_TRANSACTION_GAS:
        raise TransactionRejectedError(
            f"{call.title} needs {estimate:,} gas", expected=f"at most {MAX_TRANSACTION_GAS:,} in one transaction"
        )
    return max(call.gas or 0, estimate * _GAS_PERCENT // 100)


def explain_failure(rpc: Rpc, sender: str, call: ContractCall, receipt: Mapping[str, Any]) -> RevertedError:
    """Find the revert reason of a mined transaction by replaying it at its block."""
    tx_hash = receipt["transactionHash"].to_0x_hex()
    if call.gas is not None and receipt["gasUsed"] >= call.gas:
        return decode_revert(call.title, b"", "it ran out of gas", transaction=tx_hash)
    blocks: list[Any] = [receipt["blockNumber"], "latest"]  # the first may be pruned
    for block in blocks:
        try:
            rpc.w3.eth.call(_fields(sender, call), block)
            break
        except RpcError as error:
            if error.is_verdict:
                return decode_revert(call.title, revert_data(error) or b"", error.message, transaction=tx_hash)
    return decode_revert(call.title, b"", "the state changed before it was mined", transaction=tx_hash)


def _fields(sender: str, call: ContractCall) -> Any:
    return {"from": to_checksum_address(sender), **call.fields()}

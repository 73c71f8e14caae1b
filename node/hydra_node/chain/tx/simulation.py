"""Call simulation, gas estimation and diagnosis of failed transactions."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, cast

from eth_utils.address import to_checksum_address

from hydra_node.chain.abi.reverts import RevertedError, decode_revert, revert_data
from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.rpc.errors import INSUFFICIENT_FUNDS, RpcError
from hydra_node.chain.tx.transactions import ContractCall, InsufficientFundsError, TransactionRejectedError

if TYPE_CHECKING:
    from web3.types import BlockIdentifier, TxParams, TxReceipt, Wei

_GAS_MARGIN = (6, 5)
MAX_TRANSACTION_GAS = 2**24  # EIP-7825


@dataclass(frozen=True, slots=True)
class Simulation:
    """A dry run of calls from `address`."""

    rpc: Rpc
    address: str

    def run(self, call: ContractCall) -> int:
        """Run the call on the latest state and return its gas limit.

        Raises:
            RevertedError: The call reverted.
            TransactionRejectedError: The node could not run it, for example because of an `InsufficientFundsError`.
        """
        eth, fields = self.rpc.w3.eth, self._fields(call)
        numerator, denominator = _GAS_MARGIN
        try:
            if call.address is not None:
                eth.call(fields, "latest")
            if call.gas is not None and self.rpc.is_local:
                return call.gas
            estimate = eth.estimate_gas(fields, "latest")
        except RpcError as error:
            data = revert_data(error)
            if data is None:
                raise self._rejection(call, error) from None
            raise decode_revert(call.title, data, error.message) from None
        if estimate > MAX_TRANSACTION_GAS:
            raise TransactionRejectedError(
                f"{call.title} needs {estimate:,} gas", expected=f"at most {MAX_TRANSACTION_GAS:,} in one transaction"
            )
        return max(call.gas or 0, estimate * numerator // denominator)

    def failure(self, call: ContractCall, mined: TxReceipt) -> RevertedError:
        """Find the revert reason of a mined transaction by replaying it at its block."""
        tx_hash = mined["transactionHash"].to_0x_hex()
        if call.gas is not None and mined["gasUsed"] >= call.gas:
            return decode_revert(call.title, b"", "it ran out of gas", transaction=tx_hash)
        blocks: list[BlockIdentifier] = [mined["blockNumber"], "latest"]  # the first may be pruned
        for block in blocks:
            try:
                self.rpc.w3.eth.call(self._fields(call), block)
                break
            except RpcError as error:
                if error.is_verdict:
                    return decode_revert(call.title, revert_data(error) or b"", error.message, transaction=tx_hash)
        return decode_revert(call.title, b"", "the state changed before it was mined", transaction=tx_hash)

    def _rejection(self, call: ContractCall, error: RpcError) -> TransactionRejectedError:
        """Convert a node's rejection of the call to a specific error."""
        if error.matches(INSUFFICIENT_FUNDS):
            return InsufficientFundsError(self.rpc.chain_id, self.address, call.title)
        return TransactionRejectedError(f"the node rejected {call.title} ({' '.join(error.message.split())[:300]})")

    def _fields(self, call: ContractCall) -> TxParams:
        fields: TxParams = {"from": to_checksum_address(self.address), "data": call.data}
        if call.address is not None:
            fields["to"] = to_checksum_address(call.address)
        if call.value:
            fields["value"] = cast("Wei", call.value)
        return fields

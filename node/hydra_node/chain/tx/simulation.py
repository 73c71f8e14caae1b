"""What the chain would do with a call, and what its refusals mean."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, cast

from eth_utils.address import to_checksum_address

from hydra_node.chain.abi.reverts import RevertedError, revert_data, reverted
from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.rpc.errors import RpcError
from hydra_node.chain.tx.transactions import ContractCall, InsufficientFundsError, TransactionRejectedError

if TYPE_CHECKING:
    from web3.types import TxParams, TxReceipt, Wei

_GAS_MARGIN = (6, 5)
_POOR = ("insufficient funds", "insufficient balance", "enough funds", "enough balance")


@dataclass(frozen=True, slots=True)
class Simulation:
    """Asks the node behind `rpc` what calls from `address` would do."""

    rpc: Rpc
    address: str

    def run(self, call: ContractCall) -> tuple[bytes, int]:
        """What the call returns on the newest state, and the gas to send it with.

        Raises `RevertedError`, `TransactionRejectedError`, `InsufficientFundsError`.
        """
        eth, fields = self.rpc.w3.eth, self._fields(call)
        times, over = _GAS_MARGIN
        try:
            result = b"" if call.address is None else bytes(eth.call(fields, "latest"))
            return result, eth.estimate_gas(fields, "latest") * times // over if call.gas is None else call.gas
        except RpcError as error:
            data = revert_data(error)
            if data is None:
                raise self.rejection(call, error) from None
            raise reverted(call.title, data, error.message) from None

    def failure(self, call: ContractCall, mined: TxReceipt) -> RevertedError:
        """Why a transaction failed that was mined, by its raw receipt: it is repeated on the state of its block."""
        tx_hash = mined["transactionHash"].to_0x_hex()
        if call.gas is not None and mined["gasUsed"] >= call.gas:
            return reverted(call.title, b"", "it ran out of gas", transaction=tx_hash)
        try:
            self.rpc.w3.eth.call(self._fields(call), mined["blockNumber"])
        except RpcError as error:
            return reverted(call.title, revert_data(error) or b"", error.message, transaction=tx_hash)
        return reverted(call.title, b"", "the state changed before it was mined", transaction=tx_hash)

    def rejection(self, call: ContractCall, error: RpcError) -> TransactionRejectedError:
        """The named error for a node's refusal of the call."""
        if error.says(_POOR):
            return InsufficientFundsError(
                f"{self.address} cannot pay for {call.title}", remedy="send it some of the chain's own coin for gas"
            )
        return TransactionRejectedError(
            f"the chain did not take {call.title} ({' '.join(error.message.split())[:300]})"
        )

    def _fields(self, call: ContractCall) -> TxParams:
        fields: TxParams = {"from": to_checksum_address(self.address), "data": call.data}
        if call.address is not None:
            fields["to"] = to_checksum_address(call.address)
        if call.value:
            fields["value"] = cast("Wei", call.value)
        return fields

"""Find the outcome of a transaction, by simulating it or by reading the chain. This needs no key and sends nothing.

A call is simulated before it is signed, to find its gas limit, and after it has failed, to find the reason.

Every response may come from a different node, and any node may lag. A missing receipt therefore proves nothing, even if
the nonce is used. A transaction has failed only if a final block shows that it reverted, or contains another
transaction with its nonce.
"""

from __future__ import annotations

import contextlib
from bisect import bisect_right
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

from eth_typing import Hash32
from eth_utils.address import to_checksum_address

from hydra_node.chain.abi.reverts import RevertedError, decode_revert, revert_data
from hydra_node.chain.events.logs import BlockReplacedError, LogDecoder
from hydra_node.chain.finality import finality_depth
from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.rpc.errors import INSUFFICIENT_FUNDS, RpcError
from hydra_node.chain.tx import state_prices
from hydra_node.chain.tx.outbox import Outbox, OutboxEntry, TxAttempt, TxState, warn_on_failure
from hydra_node.chain.tx.transactions import (
    ContractCall,
    InsufficientFundsError,
    NonceTakenError,
    Receipt,
    TransactionRejectedError,
    TransactionReplacedError,
    UnconfirmedRevertError,
)

if TYPE_CHECKING:
    from web3.types import BlockIdentifier, TxReceipt


_GAS_PERCENT = 120  # of the estimate, since the state may change before the call is mined


def simulate(rpc: Rpc, sender: str, call: ContractCall) -> int:
    """Try a contract call from the address `sender` without sending it, and return the gas limit to send it with.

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
    if (most := state_prices.fit(rpc, estimate)) < estimate:
        raise TransactionRejectedError(
            f"{call.title} needs {estimate:,} gas", expected=f"at most {most:,} in one transaction"
        )
    return max(call.gas or 0, estimate * _GAS_PERCENT // 100)


def explain_failure(rpc: Rpc, sender: str, call: ContractCall, receipt: Mapping[str, Any]) -> RevertedError:
    """Return the error that says why a mined transaction reverted, by simulating it at its block."""
    tx_hash = receipt["transactionHash"].to_0x_hex()
    # The replay below has plenty of gas, so it would succeed and hide this cause.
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


class Tracker:
    """Looks up on the chain what has become of the transactions of the account `address`, and records it in the outbox.

    `finality` is the number of further blocks after which a block is final. The default depends on the chain.
    """

    def __init__(self, rpc: Rpc, address: str, outbox: Outbox, *, finality: int | None = None) -> None:
        self._rpc = rpc
        self._address = to_checksum_address(address)
        self._outbox = outbox
        self._finality = finality_depth(rpc.chain_id) if finality is None else finality
        self.decoder = LogDecoder(rpc, {})  # receipts have no events until a client sets that of its deployment
        self.on_mined: Callable[[], None] = lambda: None

    def transaction_count(self, block: BlockIdentifier) -> int:
        """Return how many of the account's transactions were mined up to a block."""
        return self._rpc.w3.eth.get_transaction_count(self._address, block)

    def node_has(self, attempt: TxAttempt) -> bool:
        """Return whether the node has the signed transaction, pending or mined."""
        return bool(self._rpc.request("eth_getTransactionByHash", f"0x{attempt.tx_hash.hex()}"))

    def has_receipt(self, entry: OutboxEntry) -> bool:
        """Return whether any signed version of a transaction in the outbox has been mined, according to the node."""
        return self._find_receipt(entry) is not None

    def outcome(self, number: int) -> Receipt | None:
        """Check once whether the transaction `number` of the outbox was mined, and record what the chain shows.

        Returns:
            Its receipt if it succeeded, or None if it has no outcome yet.

        Raises:
            RevertedError: It reverted in a final block.
            TransactionReplacedError: A cancellation or another transaction has its nonce in a final block.
            UnconfirmedRevertError: It reverted in a block that is not final.
        """
        entry = self._outbox.entry(number)
        if entry.state is TxState.REPLACED:
            was_canceled = any(attempt.cancels for attempt in entry.attempts)
            raise (TransactionReplacedError if was_canceled else NonceTakenError)(entry.reason or "")
        mined = self._find_receipt(entry)
        return None if mined is None else self._record(entry, mined)

    def refresh_all(self) -> None:
        """Look up every transaction of the account whose outcome is not final, and update its state in the outbox."""
        # A new process has seen no block yet, and could otherwise be answered by a node that is behind the outbox.
        self._rpc.observe(self._outbox.last_block())
        for entry in self._outbox.unsettled():
            self.refresh(entry)

    def refresh(self, entry: OutboxEntry) -> None:
        """Update a transaction's state in the outbox from its receipt, or else from the block that used its nonce."""
        mined = self._find_receipt(entry)
        if mined is not None:
            recorded = (RevertedError, TransactionReplacedError, UnconfirmedRevertError)  # in the outbox
            with contextlib.suppress(*recorded):
                self._record(entry, mined)
            return
        try:
            self._inspect_nonce(entry)
        except RpcError as error:  # a node that lags, or has pruned the state of old blocks
            self._outbox.set_reason(entry.number, f"only an archive node may know who used its nonce ({error.what})")

    def _find_receipt(self, entry: OutboxEntry) -> TxReceipt | None:
        """Return the receipt of whichever attempt was mined, or None."""
        eth = self._rpc.w3.eth  # first, since web3.py must be imported after `chain.preload`
        from web3.exceptions import TransactionNotFound

        # A replacement does not withdraw earlier attempts: a block producer may have seen only one of those.
        for attempt in reversed(entry.attempts):
            with contextlib.suppress(TransactionNotFound):
                return eth.get_transaction_receipt(Hash32(attempt.tx_hash))
        return None

    def _record(self, entry: OutboxEntry, mined: TxReceipt) -> Receipt | None:
        """Record a receipt and return the outcome, as `outcome` does."""
        block = mined["blockNumber"]
        # The caller's next read must see this transaction's effect, even if another node answers it.
        self._rpc.observe(block)
        if entry.state is TxState.SENT:
            self.on_mined()
        is_canceled = any(each.cancels and each.tx_hash == mined["transactionHash"] for each in entry.attempts)
        if mined["status"] == 1 and not is_canceled:
            return self._record_success(entry, mined)
        if not self._is_final(block, mined["blockHash"]):
            # A reorg could still replace this block with one in which the call succeeds.
            what = "was canceled" if is_canceled else "reverted"
            reason = f"it {what} in block {block}, which is not final"
            self._outbox.set_state(entry.number, TxState.MINED, block, reason)
            if is_canceled:
                return None
            # Finality can take a quarter of an hour, and whoever lost a race has other things to send meanwhile.
            cause = explain_failure(self._rpc, self._address, entry.call, mined)
            raise UnconfirmedRevertError(entry.call.title, reason, cause.error_name)
        if is_canceled:
            reason = f"{entry.call.title} was canceled"
            self._outbox.set_state(entry.number, TxState.REPLACED, block, reason)
            raise TransactionReplacedError(reason)
        failure = explain_failure(self._rpc, self._address, entry.call, mined)
        self._outbox.set_state(entry.number, TxState.FAILED, block, str(failure))
        raise failure

    def _record_success(self, entry: OutboxEntry, mined: TxReceipt) -> Receipt | None:
        try:
            receipt = Receipt(
                tx_hash=bytes(mined["transactionHash"]),
                block=mined["blockNumber"],
                block_hash=bytes(mined["blockHash"]),
                timestamp=self.decoder.time_of(mined["blockHash"]),
                contract=mined.get("contractAddress"),
                events=tuple(self.decoder.decode(mined["logs"])),
            )
        except BlockReplacedError:
            return None  # a reorg removed the block, or this node does not have it yet
        is_final = self._finality == 0 or self._is_buried(receipt)
        with warn_on_failure(f"{entry.call.title} was mined, but is listed as pending until the next refresh"):
            self._outbox.set_state(entry.number, TxState.FINAL if is_final else TxState.MINED, receipt.block)
        return receipt

    def _inspect_nonce(self, entry: OutboxEntry) -> None:
        """Update an entry that has no receipt. It is replaced if a final block has another transaction in its place."""
        # The block is remembered because a pruning node keeps too little state to find it again later.
        number = self._find_block_of(entry.nonce) if entry.block is None else entry.block
        if number is None:
            return
        block = self._rpc.find_full_block(number)
        occupant = None if block is None else block.find(self._address, entry.nonce)
        if block is None or occupant is None:
            self._outbox.set_state(entry.number, TxState.SENT, None)  # a reorg, or a node that lags
            return
        # Read after the block: another process may have signed a replacement in the meantime.
        attempts = self._outbox.entry(entry.number).attempts
        if any(attempt.tx_hash == occupant for attempt in attempts):
            self._outbox.set_state(entry.number, TxState.MINED, number, f"block {number} has it, but no receipt yet")
            return
        taken = f"another transaction used nonce {entry.nonce} of {self._address}"
        # REPLACED lets the caller send the call again. Before finality, a reorg could still mine the first one, and
        # both would be executed.
        if self._is_final(number, block.block_hash):
            reason = f"{taken}, so {entry.call.title} will not be mined; check who else uses the account and send again"
            self._outbox.set_state(entry.number, TxState.REPLACED, number, reason)
        else:
            self._outbox.set_state(entry.number, TxState.SENT, number, f"{taken} in block {number}, which is not final")

    def _find_block_of(self, nonce: int) -> int | None:
        """Return the number of the block that used a nonce, or None if it is unused. Searches back from the latest."""
        head: int = self._rpc.w3.eth.block_number
        if self.transaction_count(head) <= nonce:
            return None
        # The steps double, so a recent block is found without the old state that most nodes have pruned.
        distance = 1
        while distance < head and self.transaction_count(head - distance) > nonce:
            distance *= 2
        earliest = max(1, head - distance + 1)
        return bisect_right(range(head), nonce, lo=earliest, key=self.transaction_count)

    def _is_buried(self, receipt: Receipt) -> bool:
        """Return whether a success is final. A daemon leaves too many old ones to trace block by block."""
        if self._rpc.w3.eth.block_number < receipt.block + 2 * self._finality:
            return self._is_final(receipt.block, receipt.block_hash)
        block = self._rpc.find_block(receipt.block)
        return block is not None and block["hash"] == receipt.block_hash

    def _is_final(self, number: int, block_hash: bytes) -> bool:
        """Return whether a block has `finality` descendants.

        Comparing its number with the latest block's would not do: the block may come from a node that stopped on a dead
        fork.
        """
        block = self._rpc.find_block(number + self._finality)
        while block is not None and block["number"] > number and "parentHash" in block:
            block = self._rpc.find_block(block["parentHash"])
        return block is not None and block["hash"] == block_hash

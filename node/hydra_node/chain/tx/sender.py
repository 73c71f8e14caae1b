"""Transaction sending: simulate, sign under the account lock, broadcast, wait, and recover after a crash.

A call that would revert raises `RevertedError` before anything is sent. A stuck transaction is replaced with higher
fees and the same nonce, so at most one attempt is mined.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from hydra_node.chain.abi.reverts import RevertedError
from hydra_node.chain.amounts import format_gas_price
from hydra_node.chain.deployment import chain_name
from hydra_node.chain.events.logs import BlockReplacedError, LogDecoder
from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.rpc.errors import RpcError, RpcUnavailableError, WrongChainError
from hydra_node.chain.tx.fees import Fees, market_fees
from hydra_node.chain.tx.inclusion import POLL_SECONDS
from hydra_node.chain.tx.nonces import NonceManager, lock_account
from hydra_node.chain.tx.outbox import Entry, Outbox, TxAttempt, TxState
from hydra_node.chain.tx.tracking import Tracker
from hydra_node.chain.tx.transactions import (
    TIMEOUT,
    ContractCall,
    FeeTooLowError,
    NotPendingError,
    Receipt,
    Sent,
    Simulated,
    TransactionRejectedError,
    TransactionReplacedError,
    TransactionStatusUnknownError,
    TransactionTimeoutError,
)
from hydra_node.chain.wallet.keystore import Wallet

BUMP_SECONDS = 8.0
BUMP_BLOCKS = 4
ALLOWANCE_SECONDS = 4 * TIMEOUT
_TRANSFER_GAS = 21_000
_NONCE_ATTEMPTS = 5
_ALREADY_KNOWN = ("already known", "already imported", "known transaction", "alreadyknown")
_NONCE_ERRORS = (
    "nonce too low",
    "nonce is too low",
    "correct nonce",
    "invalid nonce",
    "incorrect nonce",
    "can't be replaced, mining has already started",
)
_SEND_ATTEMPTS = 5


class Sender:
    """The transaction sender of one account. Safe across threads, and across processes that share `state_dir`.

    Args:
        rpc: Connection to the chain.
        wallet: Account that signs.
        state_dir: Directory for the outbox and lock files.
        decoder: Decoder for receipt logs. Without one, receipts have no events.
        bump_seconds: Seconds before a pending transaction is replaced with higher fees.
        bump_blocks: Blocks that must also pass before it is replaced.
        max_fee: Fee cap in wei per gas.
        finality: Confirmations after which a transaction is final. The default depends on the chain.
    """

    def __init__(
        self,
        rpc: Rpc,
        wallet: Wallet,
        state_dir: Path,
        *,
        decoder: LogDecoder | None = None,
        bump_seconds: float = BUMP_SECONDS,
        bump_blocks: int = BUMP_BLOCKS,
        max_fee: int | None = None,
        finality: int | None = None,
    ) -> None:
        self._rpc = rpc
        self._wallet = wallet
        self._bump_seconds = bump_seconds
        self._bump_blocks = bump_blocks
        self.max_fee = max_fee
        self._chain = chain_name(rpc)
        path = outbox_path(self._chain, wallet.address, state_dir)
        self.outbox = Outbox(path)
        self._tracker = Tracker(rpc, wallet.address, self.outbox, decoder=decoder, finality=finality)
        self._inclusion = self._tracker.inclusion
        self._simulation = self._tracker.simulation
        self._nonces = NonceManager(rpc, wallet.address, self.outbox, path.with_suffix(".lock"))
        self._allowances = path.with_suffix(".allowances.lock")
        self._recovered = False

    @property
    def address(self) -> str:
        return self._wallet.address

    @property
    def wallet_name(self) -> str:
        return self._wallet.name

    def sign_message(self, message: bytes) -> bytes:
        """Sign an EIP-191 personal message."""
        return self._wallet.sign_message(message)

    def sign_typed_data(self, typed: Mapping[str, Any]) -> bytes:
        """Sign a full EIP-712 message."""
        return self._wallet.sign_typed_data(typed)

    def set_decoder(self, decoder: LogDecoder) -> None:
        """Set the decoder for the events of future receipts."""
        self._tracker.set_decoder(decoder)

    @contextmanager
    def lock_allowances(self) -> Iterator[None]:
        """Lock the account's token allowances against other local senders. Raises `AccountBusyError`."""
        with lock_account(self._allowances, self.address, ALLOWANCE_SECONDS):
            yield

    def send(
        self, call: ContractCall, *, key: str | None = None, timeout: float = TIMEOUT, confirmations: int = 0
    ) -> Receipt:
        """Simulate a call, send it and wait until it is mined.

        Args:
            call: Call to send.
            key: Idempotency key. Reusing it, even from a later process, resumes the existing transaction. Without a
                key, an identical call from the last hour is resumed if its outcome was never reported.
            timeout: Seconds to wait for the receipt.
            confirmations: Blocks required on top of the transaction's block.

        Returns:
            The receipt of the successful transaction.

        Raises:
            RevertedError: The call reverted, in simulation or on chain.
            TransactionRejectedError: The node rejected it, for example with `InsufficientFundsError`.
            TransactionReplacedError: It was canceled, or another transaction used its nonce.
            TransactionTimeoutError: The wait timed out. It may still be mined.
            TransactionStatusUnknownError: The node stopped responding. It may have been mined.
        """
        self._recover_once()
        entry = self.outbox.by_key(key) if key is not None else self.outbox.adopt_matching(call)
        if entry is not None and entry.attempts:
            return self.wait(self._resume(entry), timeout=timeout, confirmations=confirmations)
        return self.wait(self.submit(self.simulate(call, key=key)), timeout=timeout, confirmations=confirmations)

    def resume(self, key: str) -> Receipt | None:
        """Wait for the transaction with this idempotency key, like `send`. Return None if none can be mined."""
        self._recover_once()
        entry = self.outbox.by_key(key)
        return self.wait(self._resume(entry)) if entry is not None and entry.attempts else None

    def send_all(self, calls: Sequence[ContractCall], *, timeout: float = TIMEOUT) -> list[Receipt]:
        """Send independent calls together, so that they can share a block, and return their receipts in order.

        All are simulated before any is sent. Raises the errors of `send` for the first call that fails.
        """
        self._recover_once()
        ready = [self.outbox.adopt_matching(call) or self.simulate(call) for call in calls]
        sent = [self.submit(each) if isinstance(each, Simulated) else self._resume(each) for each in ready]
        return [self.wait(each, timeout=timeout) for each in sent]

    def simulate(self, call: ContractCall, *, key: str | None = None) -> Simulated:
        """Run the call against the latest state and estimate its gas. Raises `RevertedError`."""
        number = self.outbox.prepare(call, key).number
        try:
            result, gas = self._simulation.run(call)
        except (RevertedError, TransactionRejectedError) as error:
            self.outbox.mark_failed(number, str(error))
            raise
        self.outbox.mark_simulated(number, gas)
        return Simulated(call, result, gas, number)

    def submit(self, simulated: Simulated) -> Sent:
        """Broadcast a simulated call without waiting. Raises `InsufficientFundsError`, `TransactionRejectedError`."""
        self._recover_once()
        number = self._fresh_entry(simulated)
        fees = self._capped(market_fees(self._rpc))
        for retry in range(_NONCE_ATTEMPTS):
            with self._nonces.locked():
                nonce = self._nonces.next()
                try:
                    entry = self._sign_and_broadcast(number, simulated.call, simulated.gas, nonce, fees)
                    return _sent(simulated, entry)
                except RpcError as error:
                    # A nonce error means that another sender bypassed the lock, so retry with the next nonce.
                    if retry + 1 == _NONCE_ATTEMPTS or not error.matches(_NONCE_ERRORS):
                        rejection = self._simulation.rejection(simulated.call, error)
                        self.outbox.mark_failed(number, str(rejection))
                        raise rejection from None
                    self.outbox.discard_attempts(number)
        raise AssertionError("unreachable")

    def wait(self, sent: Sent, *, timeout: float = TIMEOUT, confirmations: int = 0) -> Receipt:
        """Wait for a submitted transaction and return its receipt. See `send` for the options and errors."""
        with self._abandon_if_unknown(sent.number, sent.simulated.call):
            receipt = self._wait(sent, timeout, confirmations)
        self.outbox.acknowledge(sent.number)
        return receipt

    @contextmanager
    def _abandon_if_unknown(self, number: int, call: ContractCall) -> Iterator[None]:
        """Mark the entry abandoned if its outcome is unknown, so that a retry resumes it."""
        try:
            yield
        except (TransactionTimeoutError, TransactionStatusUnknownError):
            self.outbox.abandon(number)
            raise
        except RpcUnavailableError as error:
            self.outbox.abandon(number)
            raise TransactionStatusUnknownError(call.title, number, error) from None

    def _wait(self, sent: Sent, timeout: float, confirmations: int) -> Receipt:
        started = attempted = time.monotonic()
        head = self._inclusion.head()
        while True:
            entry = self.outbox.entry(sent.number)
            raw = self._inclusion.find_receipt(entry)
            if raw is not None and self._inclusion.has_confirmations(raw, confirmations):
                try:
                    return self._tracker.record_receipt(entry, raw)
                except BlockReplacedError:
                    raw = None
            if entry.state is TxState.REPLACED:
                raise TransactionReplacedError(entry.reason or "")
            now = time.monotonic()
            if now - started >= timeout:
                raise TransactionTimeoutError(_sent(sent.simulated, entry), timeout)
            late = raw is None and now - attempted >= self._bump_seconds
            if late and self._inclusion.head() - head >= self._bump_blocks:
                self._bump_stuck(entry)
                attempted, head = now, self._inclusion.head()
            time.sleep(min(POLL_SECONDS, max(0.0, started + timeout - now)))

    def refresh(self) -> None:
        """Update the status of all unfinished transactions without sending anything."""
        self._tracker.refresh_all()

    def recover(self) -> list[Entry]:
        """Reconcile the outbox with the chain and return the entries that are sent but not final.

        Rebroadcasts dropped transactions, and fails those without a key that a dead process never sent.
        """
        with self._nonces.locked():
            for entry in self.outbox.in_state(TxState.PREPARED, TxState.SIMULATED):
                if entry.key is None and self.outbox.adopt_orphan(entry):
                    self.outbox.mark_failed(entry.number, "its process exited before it was sent")
            for entry in self.outbox.in_state(TxState.MINED, TxState.SENT):
                self._recover_entry(entry)
        return self.outbox.in_state(TxState.MINED, TxState.SENT)

    def bump(self, number: int, fees: Fees | None = None) -> Entry:
        """Resend the latest attempt of a transaction, even a cancellation, with higher fees.

        Args:
            number: Outbox entry number.
            fees: Fees of the replacement. Default: 25% more, or the market rate if that is higher.

        Raises:
            NotPendingError: The transaction is not pending.
            FeeTooLowError: The replacement would exceed the fee cap.
            TransactionRejectedError: The node rejected the replacement.
        """
        entry = self._pending_entry(number)
        return self._replace(entry, fees, cancels=entry.is_canceled)

    def cancel(self, number: int, fees: Fees | None = None) -> Entry:
        """Send a no-op with the nonce of a pending transaction. The original may still be mined first.

        Args:
            number: Outbox entry number.
            fees: Fees of the replacement. Default: 25% more, or the market rate if that is higher.

        Raises:
            NotPendingError: The transaction is not pending.
            FeeTooLowError: The replacement would exceed the fee cap.
            TransactionRejectedError: The node rejected the replacement.
        """
        return self._replace(self._pending_entry(number), fees, cancels=True)

    def replacement_fees(self, number: int) -> Fees:
        """Return the fees needed to replace entry `number`. Raises `NotPendingError`, `FeeTooLowError`."""
        entry = self._pending_entry(number)
        fees = entry.attempts[-1].fees.bumped(market_fees(self._rpc))
        if self._capped(fees) != fees:
            raise FeeTooLowError(
                f"replacing {entry.call.title} costs {format_gas_price(fees.limit)}",
                expected=f"at most {format_gas_price(self.max_fee or 0)}",
                remedy="raise the cap with HYDRA_MAX_FEE, or wait",
            )
        return fees

    def _recover_once(self) -> None:
        if not self._recovered:
            self._recovered = True
            self.recover()

    def _recover_entry(self, entry: Entry) -> None:
        now = self._tracker.refresh(entry)
        if now.state is TxState.SENT:
            self._rebroadcast(now)

    def _recover_lower_nonces(self, nonce: int) -> None:
        """Recover lower nonces: one that a reorg dropped blocks all later transactions."""
        with self._nonces.locked():
            for entry in self.outbox.in_state(TxState.MINED, TxState.SENT):
                if entry.nonce is not None and entry.nonce < nonce:
                    self._recover_entry(entry)

    def _rebroadcast(self, entry: Entry) -> None:
        """Resend the exact bytes of the latest attempt. A node that rejects it may still have an earlier one."""
        attempt = entry.attempts[-1]
        if self._inclusion.has_transaction(attempt.tx_hash):
            return
        self._require_same_chain()
        try:
            self._rpc.w3.eth.send_raw_transaction(attempt.raw)
        except RpcUnavailableError:
            return
        except RpcError as error:
            attempted = (each.tx_hash for each in entry.attempts)
            if not error.matches((*_ALREADY_KNOWN, *_NONCE_ERRORS)) and not any(
                map(self._inclusion.has_transaction, attempted)
            ):
                self.outbox.mark_failed(entry.number, str(self._simulation.rejection(entry.call, error)))

    def _resume(self, entry: Entry) -> Sent:
        if not entry.state.is_terminal:
            with self._nonces.locked():
                self._recover_entry(self.outbox.entry(entry.number))
        return _sent(Simulated(entry.call, b"", entry.call.gas or 0, entry.number), entry)

    def _pending_entry(self, number: int) -> Entry:
        entry = self.outbox.entry(number)
        if entry.state is not TxState.SENT:
            raise NotPendingError(f"transaction number {number} is {entry.state}", expected="a pending transaction")
        return entry

    def _replace(self, entry: Entry, fees: Fees | None, *, cancels: bool) -> Entry:
        self._require_same_chain()
        bumped = fees or self.replacement_fees(entry.number)
        call = ContractCall(entry.call.title, self.address, b"", 0, _TRANSFER_GAS) if cancels else entry.call
        with self._nonces.locked():
            try:
                return self._sign_and_broadcast(
                    entry.number, call, call.gas or _TRANSFER_GAS, entry.nonce or 0, bumped, cancels=cancels
                )
            except RpcError as error:
                if self._inclusion.find_receipt(entry) is None and not error.matches(_NONCE_ERRORS):
                    raise self._simulation.rejection(entry.call, error) from None
        return self.outbox.entry(entry.number)

    def _bump_stuck(self, entry: Entry) -> None:
        """Bump a stuck transaction's fees up to `max_fee`, or fill the nonce gap that blocks it."""
        if entry.state is TxState.MINED:
            # A reorg removed its block.
            with self._nonces.locked():
                self._recover_entry(entry)
            return
        if entry.nonce is not None and self._inclusion.mined_count() < entry.nonce:
            self._recover_lower_nonces(entry.nonce)
            return
        try:
            entry = self._replace(entry, None, cancels=entry.attempts[-1].cancels)
        except NotPendingError:
            return  # another process saw it mined in the meantime
        except FeeTooLowError:
            with self._nonces.locked():
                self._rebroadcast(entry)
        self._tracker.detect_replacement(entry)

    def _require_same_chain(self) -> None:
        """Prevent replay on a reset devnet, which has the same chain ID. Raises `WrongChainError`."""
        if chain_name(self._rpc) != self._chain:
            raise WrongChainError(
                f"chain {self._rpc.chain_id} was reset", remedy="earlier transactions are lost; start over"
            )

    def _fresh_entry(self, simulated: Simulated) -> int:
        """Return the entry number to send, creating an entry if the call has none or was already sent."""
        if simulated.number is not None:
            entry = self.outbox.entry(simulated.number)
            if entry.state is TxState.SIMULATED:
                return entry.number
        number = self.outbox.prepare(simulated.call).number
        return self.outbox.mark_simulated(number, simulated.gas).number

    def _capped(self, fees: Fees) -> Fees:
        return fees if self.max_fee is None else fees.capped(self.max_fee)

    def _sign_and_broadcast(
        self, number: int, call: ContractCall, gas: int, nonce: int, fees: Fees, *, cancels: bool = False
    ) -> Entry:
        """Sign a transaction, persist it, and only then broadcast it."""
        transaction: dict[str, Any] = {
            "chainId": self._rpc.chain_id,
            "nonce": nonce,
            "gas": gas,
            "value": call.value,
            "data": call.data,
            **fees.fields(),
        }
        if call.address is not None:
            transaction["to"] = call.address
        signed = self._wallet.sign_transaction(transaction)
        entry = self.outbox.record_attempt(
            number, nonce, TxAttempt(bytes(signed.hash), bytes(signed.raw), fees, cancels)
        )
        with self._abandon_if_unknown(number, call):
            self._broadcast(bytes(signed.raw), bytes(signed.hash), nonce)
        return entry

    def _broadcast(self, raw: bytes, tx_hash: bytes, nonce: int) -> None:
        for retry in range(_SEND_ATTEMPTS):
            try:
                self._rpc.w3.eth.send_raw_transaction(raw)
            except RpcUnavailableError:
                # It may have arrived anyway, in which case it must not be resent.
                if self._inclusion.has_transaction(tx_hash):
                    return
                if retry + 1 == _SEND_ATTEMPTS:
                    raise
            except RpcError as error:
                if not self._was_accepted(tx_hash, nonce, error):
                    raise
                return
            else:
                return

    def _was_accepted(self, tx_hash: bytes, nonce: int, error: RpcError) -> bool:
        """Return whether the node accepted the transaction despite returning an error."""
        if error.matches(_ALREADY_KNOWN):
            return True
        return (
            self._inclusion.wait_until_indexed(tx_hash, nonce)
            if error.matches(_NONCE_ERRORS)
            else self._inclusion.has_transaction(tx_hash)
        )


def outbox_path(chain: str, address: str, state_dir: Path) -> Path:
    """Return an account's outbox file. `chain` is from `chain_name`, so a reset devnet gets a new outbox."""
    return state_dir / "outbox" / f"{chain}-{address.lower()}.sqlite"


def _sent(simulated: Simulated, entry: Entry) -> Sent:
    assert entry.nonce is not None
    return Sent(simulated, entry.number, entry.nonce, tuple(attempt.tx_hash for attempt in entry.attempts))

"""Send transactions: simulate a call, sign it under the account's lock, broadcast it, and wait for the outcome.

A call is executed at most once because it gets a nonce at most once. `Sender.submit` is the only place that assigns
one, and it first looks for the call in the outbox. Everything after it resends the same bytes or signs a replacement
with the same nonce. Processes that share a state directory allocate nonces under one lock file.

The response to a broadcast decides nothing. Even an error such as "nonce too low" or "insufficient funds" may refer to
a copy that a proxy has already delivered. Outcomes come from blocks alone; see `Tracker`.
"""

import logging
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import takewhile
from pathlib import Path

from eth_hash.auto import keccak
from eth_utils.address import to_checksum_address
from filelock import FileLock, Timeout

from hydra_node.chain.abi.reverts import RevertedError
from hydra_node.chain.deployment import chain_name
from hydra_node.chain.events.rollbacks import HostRestoredError
from hydra_node.chain.finality import poll_seconds
from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.rpc.clock import format_timestamp
from hydra_node.chain.rpc.errors import RpcError, RpcUnavailableError, WrongChainError
from hydra_node.chain.rpc.retry import RetryPolicy
from hydra_node.chain.tx import state_prices
from hydra_node.chain.tx.fees import (
    DEFAULT_MAX_FEE,
    TRANSFER_GAS,
    URGENT_CALLS,
    URGENT_FACTOR,
    Fees,
    current_price,
    data_fee,
    data_gas,
    fee_cap,
    market_fees,
)
from hydra_node.chain.tx.outbox import SCHEMA_VERSION, Outbox, OutboxEntry, TxAttempt, TxState, warn_on_failure
from hydra_node.chain.tx.tracker import Tracker, simulate
from hydra_node.chain.tx.transactions import (
    TIMEOUT,
    ContractCall,
    FeeCapError,
    InsufficientFundsError,
    Receipt,
    TransactionRejectedError,
    TransactionReplacedError,
    TransactionStatusUnknownError,
    is_abandoned,
)
from hydra_node.chain.wallet.keystore import Wallet
from hydra_node.errors import HydraError

log = logging.getLogger(__name__)


_POLL_SECONDS = 0.01
_thread_locks: dict[Path, threading.Lock] = {}


class AccountBusyError(HydraError):
    """A transaction could not be sent, because another process held the lock on the same account for too long."""


@contextmanager
def lock_account(file: Path, address: str, seconds: float, outages: RetryPolicy) -> Iterator[None]:
    """Hold the lock `file` of the account `address` during the block, which excludes other threads and processes.

    Raises:
        AccountBusyError: The lock was not free within `seconds` plus the patience of `outages`. That patience is added
            because the holder may be waiting for the chain.
    """
    started = time.monotonic()
    while True:
        with _try_locking(file) as is_locked:
            if is_locked:
                yield
                return
        waited = time.monotonic() - started
        held = f"another process has held the lock for {address} for {waited:.0f} s"
        if waited > seconds + outages.patience:
            raise AccountBusyError(held, remedy=f"stop it; the lock is {file}")
        if waited > seconds:
            outages.report(held)


@contextmanager
def _try_locking(file: Path) -> Iterator[bool]:
    """Try for up to two seconds to lock `file`. Yield True and hold the lock during the context, or yield False.

    A file lock can only be polled. If a gateway's many sending threads all did that, they would leave the one that
    holds the lock no time to finish. So the threads of a process first queue for a lock in memory.
    """
    turn = _thread_locks.setdefault(file, threading.Lock())
    if not turn.acquire(timeout=1):
        yield False
        return
    lock = FileLock(file)
    try:
        with suppress(Timeout):
            lock.acquire(timeout=1, poll_interval=_POLL_SECONDS)
        yield lock.is_locked
    finally:
        with warn_on_failure(f"cannot release {file}"), ExitStack() as stack:
            stack.callback(turn.release)
            lock.release()


def next_nonce(rpc: Rpc, address: str, outbox: Outbox) -> int:
    """Return an account's next nonce. The caller must hold the account's lock.

    Starts at the node's pending count, which includes external senders, and skips nonces of outbox entries that the
    node has dropped or not counted yet.
    """
    account = to_checksum_address(address)
    nonce: int = rpc.w3.eth.get_transaction_count(account, "pending")
    if not rpc.is_local:  # a pending count does not show whether its node lags
        nonce = max(nonce, rpc.w3.eth.get_transaction_count(account, "latest"))
    # The node does not count a transaction that it has dropped, or that was saved just before a crash. Another call
    # with that nonce would compete with it, and only one of them could be mined.
    while any(_holds_its_nonce(rpc, address, entry) for entry in outbox.by_nonce(nonce)):
        nonce += 1
    return nonce


def _holds_its_nonce(rpc: Rpc, address: str, entry: OutboxEntry) -> bool:
    """An entry always does, unless a development chain has been rolled back."""
    if entry.state in (TxState.SENT, TxState.MINED) or not rpc.is_local:
        return True
    block = None if entry.block is None else rpc.find_full_block(entry.block)
    return block is not None and block.find(address, entry.nonce) is not None


POLL_SECONDS = 0.1
RESEND_SECONDS = 1.0
BUMP_SECONDS = 8.0
BUMP_BLOCKS = 4
LOCK_SECONDS = 60.0
ALLOWANCE_SECONDS = 4 * TIMEOUT
_RECENT_SECONDS = 24 * 3600
_PAYMENTS = ("HydraToken.transfer", "StakeManager.stake")
_MAX_OVERBID = 10  # times the market rate; beyond it, fees are not what holds a transaction back
# Responses of a node that already has a transaction with this nonce, which is usually the same one.
_NONCE_IN_USE = ("already", "known transaction", "nonce", "replacement")


@dataclass(frozen=True, slots=True)
class TxScope:
    """A group of transactions that stay resumable until the caller has handled their results; see `Sender.operation`.

    Attributes:
        owner: The ID that marks these transactions in the outbox as being awaited.
        finished: The outbox numbers of those that have an outcome.
    """

    owner: str
    finished: list[int] = field(default_factory=list)


class _ThreadState(threading.local):
    operation: TxScope | None = None


@dataclass(frozen=True, slots=True)
class TxBatch:
    """Transactions that are sent without waiting for each other, and then awaited together; see `Sender.batch`."""

    operation: TxScope
    entries: list[OutboxEntry] = field(default_factory=list)


class Sender:
    """Signs and sends the transactions of one account, so that each is executed at most once even after a crash.

    It is safe across threads, and across processes that share `state_dir`.

    Args:
        rpc: The connection to the chain.
        wallet: The wallet that signs. On a hosted network, its derived account for that host signs instead.
        state_dir: The directory for the outbox and the lock files.
        bump_seconds: The seconds after which a pending transaction is replaced by one with higher fees.
        bump_blocks: The number of blocks that must also pass before it is replaced.
        max_fee: The most wei that one transaction may cost, or None if the user has set no cap; see `fee_cap`.
        finality: The number of further blocks after which a transaction is final. The default depends on the chain.
        repairs_outbox: Whether to replace a damaged outbox with an empty one; see `Outbox.replace_if_damaged`.

    Attributes:
        before_use: Called before a caller's first look at the outbox, so that what a host has lost is sent first.
    """

    def __init__(
        self,
        rpc: Rpc,
        wallet: Wallet,
        state_dir: Path,
        *,
        bump_seconds: float = BUMP_SECONDS,
        bump_blocks: int = BUMP_BLOCKS,
        max_fee: int | None = None,
        finality: int | None = None,
        repairs_outbox: bool = False,
    ) -> None:
        self._rpc = rpc
        # A host can claim any chain ID and invent any state, so it could have anything signed. All signatures come
        # from `self.wallet`, also those of messages, and so none is by an account that holds something elsewhere.
        if rpc.host_key is not None:
            wallet = wallet.for_host(rpc.host_key)
        self.wallet = wallet
        self.address = wallet.address
        self._bump_seconds = bump_seconds
        self._bump_blocks = bump_blocks
        self._max_fee = DEFAULT_MAX_FEE if max_fee is None else max_fee
        self._has_own_cap = max_fee is not None
        self._chain = chain_name(rpc)
        path = outbox_path(self._chain, wallet.address, state_dir)
        if repairs_outbox:
            Outbox.replace_if_damaged(rpc, wallet.address, path)
        self.outbox = Outbox(path)
        self.tracker = Tracker(rpc, wallet.address, self.outbox, finality=finality)
        self._locked = partial(lock_account, path.with_suffix(".lock"), self.address, LOCK_SECONDS, rpc.outages)
        self._allowances = path.with_suffix(".allowances.lock")
        self._resending = path.with_suffix(".resending.lock")
        self._thread = _ThreadState()
        self.before_use: Callable[[], None] = lambda: None

    def lock_allowances(self) -> AbstractContextManager[None]:
        """Return a lock that keeps other local senders from changing or spending this account's ERC-20 approvals.

        Entering it may raise `AccountBusyError`.
        """
        return lock_account(self._allowances, self.address, ALLOWANCE_SECONDS, self._rpc.outages)

    def allow_dear_code(self, prices: state_prices.StatePrices) -> None:
        """Raise the default cap on fees as far as a chain has raised the gas of code, but at most tenfold.

        Contracts can then be created at the same prices of gas as on any other chain. A cap of the user's own stays.
        """
        if not self._has_own_cap:
            scaled = DEFAULT_MAX_FEE * prices.code_byte // state_prices.BASE_PRICES.code_byte
            self._max_fee = min(scaled, URGENT_FACTOR * DEFAULT_MAX_FEE)

    def send(
        self, call: ContractCall, *, key: str | None = None, timeout: float = TIMEOUT, is_capped: bool = False
    ) -> Receipt:
        """Simulate a contract call, send it as a transaction, and wait until it is mined.

        Args:
            call: The call to send.
            key: An idempotency key. Reusing it, even from a later process, resumes the existing transaction. Without a
                key, an identical call is resumed if its outcome was never reported.
            timeout: The seconds to wait for the outcome. A daemon, which outlasts any outage, then warns and waits on.
            is_capped: Whether the call's `gas` is also the most that it may use, as when it runs a stranger's code.
                On a chain that charges more for new state than `state_prices.BASE_PRICES`, the cap rises as much.

        Returns:
            The receipt of the successful transaction.

        Raises:
            RevertedError: The call reverted, in simulation or in a final block.
            TransactionRejectedError: Nothing was signed, for example because of an `InsufficientFundsError`.
            TransactionReplacedError: A cancellation or another transaction has its nonce in a final block.
            TransactionStatusUnknownError: It was signed but has no outcome yet. Repeat the call to resume it.
        """
        with self.batch() as batch:
            self.submit(batch, self._prepare(call, key, is_capped=is_capped), key=key)
            return self.wait(batch, timeout=timeout)[0]

    def send_all(self, calls: Sequence[ContractCall], *, timeout: float = TIMEOUT) -> list[Receipt]:
        """Send independent calls together, so that they can share a block, and return their receipts in order.

        All are simulated before any is sent. Raises the errors of `send` for the first call that fails.
        """
        with self.batch() as batch:
            prepared = [self._prepare(call, None) for call in calls]
            for call in prepared:
                self.submit(batch, call)
            return self.wait(batch, timeout=timeout)

    def resume(self, key: str) -> Receipt | None:
        """Wait for the earlier transaction with this idempotency `key`, and return its receipt, as `send` does.

        The result is None if no such transaction was sent, or if it is known to have failed.
        """
        self.before_use()
        entry = self.outbox.by_key(key)
        if entry is None:
            return None
        with self.batch() as batch:
            batch.entries.append(entry)
            return self.wait(batch)[0]

    def next_key(self, series: str) -> str:
        """Wait for the earlier calls of a series, and return the idempotency key for the next one.

        Use it for a call whose arguments are computed from the chain's state, such as topping up a balance, and read
        that state afterwards. A retry then neither overlooks a pending call nor is mistaken for an old, equal one.
        """
        self.before_use()
        number = 1
        while True:
            key = f"{series}-{number}"
            entry = self.outbox.by_key(key)
            if entry is None:
                return key
            # A call that is only mined may still be dropped by a reorg, so the chain is asked about it again.
            if entry.state is not TxState.FINAL:
                self.resume(key)
            number += 1

    @contextmanager
    def operation(self) -> Iterator[TxScope]:
        """Group this thread's transactions within a `with` block, so that repeating an interrupted block pays only
        once.

        The transactions count as reported to the caller only when the block ends, so print or save their results inside
        it. If that fails, or the process crashes, repeating the same calls returns the receipts of the earlier
        transactions instead of sending new ones. A nested block belongs to the outer one.
        """
        if self._thread.operation is not None:
            yield self._thread.operation
            return
        self.before_use()
        with self.outbox.new_owner() as owner:
            operation = self._thread.operation = TxScope(owner)
            try:
                yield operation
            except RevertedError, TransactionReplacedError:
                self._mark_reported(operation)  # these are outcomes too, after which a retry is a new attempt
                raise
            else:
                self._mark_reported(operation)
            finally:
                self._thread.operation = None

    def _mark_reported(self, operation: TxScope) -> None:
        # All at once, or repeating an interrupted operation would send its first calls again.
        with warn_on_failure("the next identical transaction will be taken for a rerun of this one"):
            self.outbox.mark_reported(operation.finished)

    @contextmanager
    def batch(self) -> Iterator[TxBatch]:
        """Yield an empty batch, to which `submit` adds transactions, and whose outcomes `wait` then awaits together.

        If the block ends before `wait` does, repeating the same calls resumes the transactions.
        """
        with self.operation() as operation:
            batch = TxBatch(operation)
            try:
                yield batch
            except TransactionStatusUnknownError:
                raise
            # Once anything is signed, it may be mined whatever went wrong here. A plain error would tell the caller
            # that nothing has happened.
            except (RpcUnavailableError, RpcError, AccountBusyError) as error:
                if not batch.entries:
                    raise
                raise TransactionStatusUnknownError(batch.entries[-1].call.title, error.what) from error

    def submit(self, batch: TxBatch, call: ContractCall, *, key: str | None = None) -> OutboxEntry:
        """Sign and broadcast a call as part of a `batch`, without simulating it or waiting for it to be mined.

        If the call repeats an earlier one that was interrupted or has the same key, that transaction is resumed
        instead.

        Args:
            batch: An open batch.
            call: The call, which must have a gas limit.
            key: An idempotency key; see `send`.

        Raises:
            InsufficientFundsError: The account cannot pay for it. Nothing was signed.
            FeeCapError: It would cost more than the cap. Nothing was signed.
        """
        # These requests come before the lock, so that a slow endpoint holds up the account's other senders less.
        call = self._with_data_gas(call)
        market = market_fees(self._rpc)

        with self._locked():  # no other thread or process may decide about the same call, or take the same nonce
            entry = self._find_earlier(call, key)
            if entry is None:
                fees = self._affordable_fees(call, market)
                nonce = next_nonce(self._rpc, self.address, self.outbox)
                # The host may have come back with a backup while this call waited for it. If the call went ahead, its
                # receipt would hide from `mark_lost` that earlier ones are gone.
                if self._rpc.host_key and any(each.state is TxState.FINAL for each in self.outbox.by_nonce(nonce)):
                    raise HostRestoredError
                signed = self._sign(call, nonce, fees)
                if is_abandoned.get()():
                    raise TransactionRejectedError(f"{call.title} was canceled", remedy="repeat the call to send it")
                # From here on the call has its nonce for good: after any crash, `_find_earlier` finds it.
                entry = self.outbox.add(call, key, batch.operation.owner, nonce, signed)
                self._broadcast(entry)
            elif key is None:
                # Its caller stopped before it had the outcome, so this is a rerun and not a second payment.
                sent_at = format_timestamp(int(entry.created))
                log.warning("resuming %s of %s instead of sending it again", call.title, sent_at)
                # Taking it over under the lock keeps a second rerun from resuming the same transaction.
                self.outbox.set_owner(entry.number, batch.operation.owner)
        batch.entries.append(entry)
        return entry

    def wait(self, batch: TxBatch, *, timeout: float = TIMEOUT) -> list[Receipt]:
        """Wait up to `timeout` seconds for each transaction of a batch, and return the receipts. Raises like `send`."""
        receipts: list[Receipt] = []
        failures: list[HydraError] = []
        for entry in batch.entries:
            try:
                receipts.append(self._wait_for(entry.number, timeout))
            except (RevertedError, TransactionReplacedError) as failure:
                # The later calls are already signed, so their outcomes are needed before the batch counts as reported.
                failures.append(failure)
        batch.operation.finished.extend(entry.number for entry in batch.entries)
        if failures:
            raise failures[0]
        return receipts

    def recently_interrupted(self) -> list[OutboxEntry]:
        """Return the transactions whose command stopped before it reported their outcome, and that a user may repeat.

        Only those that are still pending, or that succeeded and are less than a day old, are returned.
        """
        with self._locked():
            entries = [entry for entry in self.outbox.interrupted() if not entry.state.has_failed]
        since = time.time() - _RECENT_SECONDS
        return [entry for entry in entries if entry.state is TxState.SENT or entry.created > since]

    def cancel(self, number: int) -> None:
        """Try to cancel the pending transaction `number`, by sending a no-op with its nonce and higher fees.

        The original may still be mined first.

        Raises:
            HydraError: The transaction is not pending.
            FeeCapError: The replacement would exceed the fee cap.
        """
        with self._locked():
            entry = self.outbox.entry(number)
            if entry.state is not TxState.SENT:
                raise HydraError(f"transaction number {number} is {entry.state}", expected="a pending transaction")
            self._replace(entry, cancels=True)

    def mark_lost(self) -> None:
        """Mark in the outbox the transactions that a hosted network has lost because its host restored a backup."""
        latest = self.outbox.last_executed()
        if self._rpc.host_key is None or latest is None or self.tracker.has_receipt(latest):
            return
        with self._locked():
            if self.outbox.last_executed() != latest:
                return  # another process was first, and what is pending now is meant for the restored chain
            # A pending entry counts too: its nonce follows those that are lost, and it may name a lost job.
            newest_first = (each for each in reversed(self.outbox.entries()) if each.state is not TxState.REPLACED)
            lost = takewhile(lambda each: not self.tracker.has_receipt(each), newest_first)
            self.outbox.mark_lost([each.number for each in lost])

    @contextmanager
    def resending(self) -> Iterator[Callable[[OutboxEntry], None]]:
        """Yield a function that sends a transaction again that the host lost by restoring a backup, and waits for it.

        Other senders of the account wait meanwhile. A transfer or a stake that was sent again counts as interrupted. So
        a user who has heard of the loss, and who repeats the command, resumes that transaction instead of paying twice.
        """

        def resend(entry: OutboxEntry) -> None:
            batch = TxBatch(TxScope(owner))
            resent = self.submit(batch, self._prepare(replace(entry.call, gas=None), entry.key), key=entry.key)
            self.wait(batch)
            if entry.call.title not in _PAYMENTS:
                self.outbox.mark_reported([resent.number])

        lock = lock_account(self._resending, self.address, ALLOWANCE_SECONDS, self._rpc.outages)
        with lock, self.outbox.new_owner() as owner:
            yield resend

    def _prepare(self, call: ContractCall, key: str | None, *, is_capped: bool = False) -> ContractCall:
        """Return the call with its gas limit. An earlier transaction is not simulated, since it may have been mined."""
        with self._locked():
            earlier = self._find_earlier(call, key)
            if earlier is not None and not earlier.state.has_failed:
                return replace(call, gas=earlier.call.gas)
            if earlier is not None:
                self.outbox.mark_reported([earlier.number])  # it had no effect, so the call can be sent again
        gas = simulate(self._rpc, self.address, call)
        if is_capped and gas > (self._with_data_gas(call).gas or 0):
            cap = state_prices.measure(self._rpc).scale(call.gas or 0)
            if gas > (self._with_data_gas(replace(call, gas=cap)).gas or 0):
                raise RevertedError(call.title, "OutOfGas", {}, f"it needs more than {cap:,} gas")
        return replace(call, gas=gas)

    def _find_earlier(self, call: ContractCall, key: str | None) -> OutboxEntry | None:
        """Return the transaction that this call repeats, if any. The caller must hold the account lock."""
        if key is not None:
            return self.outbox.by_key(key)
        return next(iter(self.outbox.interrupted(call)), None)

    def _with_data_gas(self, call: ContractCall) -> ContractCall:
        assert call.gas is not None
        gas = call.gas + data_gas(self._rpc, self.address, call.data)
        return replace(call, gas=state_prices.fit(self._rpc, gas))

    def _affordable_fees(self, call: ContractCall, market: Fees) -> Fees:
        """Return fees within the cap and the balance. After signing, a rejection could no longer be trusted."""
        assert call.gas is not None
        cap = fee_cap(call.title, self._max_fee)
        surcharge = data_fee(self._rpc, call.data)
        cost = call.gas * current_price(market) + surcharge
        if cost > cap:  # an offer below the price would hold up every later nonce, those of urgent calls too
            raise FeeCapError(call.title, cost, cap)
        fees = market.capped((cap - surcharge) // call.gas)
        # Nodes require the balance to cover the maximum fee, even though the transaction usually pays less.
        if self._rpc.balance_of(self.address) < call.value + call.gas * fees.limit + surcharge:
            raise InsufficientFundsError(self._rpc.chain_id, self.address, call.title)
        return fees

    def _wait_for(self, number: int, timeout: float) -> Receipt:
        deadline = time.monotonic() + timeout
        interval = min(RESEND_SECONDS, self._bump_seconds)
        next_push = time.monotonic() + interval
        while True:
            receipt = self.tracker.outcome(number)
            if receipt is not None:
                return receipt
            if time.monotonic() >= next_push:
                self._push(self.outbox.entry(number))
                next_push = time.monotonic() + interval
            if time.monotonic() >= deadline:
                entry = self.outbox.entry(number)
                detail = entry.reason or "no block is known to contain it"
                if not self._rpc.outages.waits_forever:
                    raise TransactionStatusUnknownError(entry.call.title, f"after {timeout:g} s, {detail}")
                self._rpc.outages.report(f"still waiting for {entry.call.title}: {detail}")
            time.sleep(poll_seconds(self._rpc.chain_id, POLL_SECONDS))

    def _push(self, waiting: OutboxEntry) -> None:
        """Help a transaction without an outcome along, and with it the lower nonces that must be mined first."""
        self._require_same_chain()
        self.mark_lost()
        # Nonces are mined in order. If a process died between signing and broadcasting, nobody else would send its
        # transaction, and every later one would wait forever.
        due_nonce = self.tracker.transaction_count("latest")
        if due_nonce > waiting.nonce:
            # Its nonce is used, but no receipt was found. Only the block can tell whether it is ours.
            self.tracker.refresh(waiting)
            return
        for entry in self.outbox.unsettled():
            if due_nonce <= entry.nonce <= waiting.nonce:
                is_rejected = self._rebroadcast(entry)
                # Only the first in line can be stuck by its own fees. Raising those of the others would waste money.
                if entry.nonce == due_nonce:
                    self._replace_if_stuck(entry, blocks_others=is_rejected and entry.nonce < waiting.nonce)

    def _rebroadcast(self, entry: OutboxEntry) -> bool:
        """Resend the latest attempt if the node lacks it, and return whether the node rejected it."""
        if self.tracker.node_has(entry.latest):
            return False
        with self._locked():
            # Ganache executes a duplicate twice, so check again: another thread may just have resent it.
            entry = self.outbox.entry(entry.number)
            return not self.tracker.node_has(entry.latest) and self._broadcast(entry)

    def _replace_if_stuck(self, entry: OutboxEntry, *, blocks_others: bool) -> None:
        """Raise the fees of an overdue transaction, or cancel it if the node rejects it and others wait behind it."""
        latest = entry.latest
        if time.time() - latest.signed_at < self._bump_seconds:
            return
        # Fees cannot be the obstacle if they match the market and the node still does not keep the transaction.
        market = market_fees(self._rpc).limit
        needs_higher_fees = self.tracker.node_has(latest) or latest.fees.limit < market
        if needs_higher_fees:
            if latest.fees.limit > _MAX_OVERBID * market:
                return
            # While the chain makes no blocks, time alone would raise the fees again and again.
            if self._rpc.w3.eth.block_number - latest.signed_block < self._bump_blocks:
                return
            # A cancellation stays one, or higher fees would revive the call that the user has withdrawn.
            cancels = latest.cancels
        elif blocks_others and not latest.cancels:
            cancels = True
        else:
            return
        with self._locked():
            if self.outbox.entry(entry.number).latest != latest:
                return  # another caller has just replaced it
            try:
                self._replace_or_make_way(entry, cancels=cancels)
            except FeeCapError as error:
                self.outbox.set_reason(entry.number, str(error))

    def _replace_or_make_way(self, entry: OutboxEntry, *, cancels: bool) -> None:
        """Like `_replace`, but cancel a call that the cap leaves in the way. A cancellation needs far less gas."""
        try:
            self._replace(entry, cancels=cancels)
        except FeeCapError as error:
            if cancels or not self._is_in_the_way(entry):
                raise
            self._replace(entry, cancels=True)
            log.warning("canceling %s: %s", entry.call.title, error)

    def _is_in_the_way(self, entry: OutboxEntry) -> bool:
        """Return whether a transaction offers less than the price of gas, and waiting could cost a deadline."""
        price = current_price(market_fees(self._rpc))
        if entry.latest.fees.limit >= price:
            return False
        # A daemon's task would wait for it without end, and so never get to sign its next vote or appeal.
        if self._rpc.outages.waits_forever and entry.call.title not in URGENT_CALLS:
            return True
        behind = [each for each in self.outbox.unsettled() if each.nonce > entry.nonce]
        return any(each.call.title in URGENT_CALLS and each.latest.fees.limit >= price for each in behind)

    def _replace(self, entry: OutboxEntry, *, cancels: bool) -> None:
        """Sign and broadcast another attempt with the same nonce and higher fees. Needs the account lock."""
        call = entry.call
        if cancels:
            call = self._with_data_gas(ContractCall(call.title, self.address, b"", gas=TRANSFER_GAS))
        assert call.gas is not None
        # Nonces are mined in order, so a transaction is as urgent as any that waits behind it.
        behind = [each for each in self.outbox.unsettled() if each.nonce > entry.nonce]
        cap = max(fee_cap(each.call.title, self._max_fee) for each in (entry, *behind))
        surcharge = data_fee(self._rpc, call.data)
        highest_price = (cap - surcharge) // call.gas
        fees = entry.latest.fees.bumped(market_fees(self._rpc).capped(highest_price))
        if fees.limit > highest_price:
            raise FeeCapError(f"replacing {call.title}", call.gas * fees.limit + surcharge, cap)
        # Saved first: if a crash lost the hash of an attempt that is then mined, the tracker would take it for another
        # sender's transaction, and the caller would pay again.
        self.outbox.add_attempt(entry.number, replace(self._sign(call, entry.nonce, fees), cancels=cancels))
        self._broadcast(self.outbox.entry(entry.number))

    def _sign(self, call: ContractCall, nonce: int, fees: Fees) -> TxAttempt:
        fields = {"chainId": self._rpc.chain_id, "nonce": nonce, "gas": call.gas, **call.fields(), **fees.fields()}
        raw = self.wallet.sign_transaction(fields)
        return TxAttempt(keccak(raw), raw, fees, time.time(), self._rpc.w3.eth.block_number)

    def _broadcast(self, entry: OutboxEntry) -> bool:
        """Send an entry's latest attempt once, and return whether the node rejected it. It may be mined either way."""
        try:
            self._rpc.w3.eth.send_raw_transaction(entry.latest.raw)
        except RpcUnavailableError as error:
            # The node may have it all the same. If not, `_push` sends it again.
            log.debug("no response to the broadcast of %s: %s", entry.call.title, error)
        except RpcError as error:
            if error.matches(_NONCE_IN_USE):
                return False
            if error.what != entry.reason:
                log.warning("%s is delayed: %s", entry.call.title, error)
                self.outbox.set_reason(entry.number, error.what)
            return error.is_verdict
        return False

    def _require_same_chain(self) -> None:
        """Prevent replay on a reset devnet, which has the same chain ID. Raises `WrongChainError`."""
        if chain_name(self._rpc) != self._chain:
            raise WrongChainError(
                f"chain {self._rpc.chain_id} was reset", remedy="earlier transactions are lost; start over"
            )


def outbox_path(chain: str, address: str, state_dir: Path) -> Path:
    """Return the path of the SQLite file that records an account's transactions on one chain.

    `chain` is from `chain_name`, so a devnet that was reset gets a new file.
    """
    return state_dir / "outbox" / f"{chain}-{address.lower()}-v{SCHEMA_VERSION}.sqlite"

"""The pool decides which transactions run, and in which order."""

from __future__ import annotations

import pytest

from hydra_node.devnet.embedded.pool import PendingTransaction, PoolError, TransactionPool

ALICE, BOB = b"a" * 20, b"b" * 20
RICH = 10**30


def transaction(sender: bytes, nonce: int, *, fee: int = 100, tip: int = 10, cost: int = 1) -> PendingTransaction[None]:
    identity = b"%s/%d/%d" % (sender[:1], nonce, fee)
    return PendingTransaction(identity, sender, nonce, gas=21_000, max_fee=fee, tip=tip, cost=cost, body=None)


def filled(*transactions: PendingTransaction[None]) -> TransactionPool[None]:
    pool: TransactionPool[None] = TransactionPool()
    for each in transactions:
        pool.add(each, account_nonce=0, balance=RICH)
    return pool


def order(pool: TransactionPool[None], nonces: dict[bytes, int] | None = None) -> list[tuple[bytes, int]]:
    known = nonces or {}
    return [(each.sender[:1], each.nonce) for each in pool.executable(lambda sender: known.get(sender, 0))]


def test_senders_are_ordered_by_arrival() -> None:
    pool = filled(transaction(ALICE, 0), transaction(BOB, 0), transaction(ALICE, 1))
    assert order(pool) == [(b"a", 0), (b"b", 0), (b"a", 1)]


def test_nonce_order_overrides_arrival_order() -> None:
    pool = filled(transaction(ALICE, 1), transaction(BOB, 0), transaction(ALICE, 0))
    assert order(pool) == [(b"b", 0), (b"a", 0), (b"a", 1)]


def test_nonce_gap_blocks_until_filled() -> None:
    pool = filled(transaction(ALICE, 0), transaction(ALICE, 2))
    assert order(pool) == [(b"a", 0)]
    assert pool.next_nonce(ALICE, 0) == 1
    pool.add(transaction(ALICE, 1), account_nonce=0, balance=RICH)
    assert order(pool) == [(b"a", 0), (b"a", 1), (b"a", 2)]
    assert pool.next_nonce(ALICE, 0) == 3


def test_stale_nonces_are_dropped() -> None:
    stale = transaction(ALICE, 0)
    pool = filled(stale, transaction(ALICE, 1))
    assert order(pool, {ALICE: 1}) == [(b"a", 1)]
    assert pool.get(stale.hash) is None
    assert len(pool) == 1


def test_duplicate_is_rejected() -> None:
    pool = filled(transaction(ALICE, 0))
    with pytest.raises(PoolError, match="already known"):
        pool.add(transaction(ALICE, 0), account_nonce=0, balance=RICH)


def test_used_nonce_is_rejected() -> None:
    with pytest.raises(PoolError, match="nonce too low: next nonce 3, tx nonce 2"):
        filled().add(transaction(ALICE, 2), account_nonce=3, balance=RICH)


def test_insufficient_funds_are_rejected() -> None:
    with pytest.raises(PoolError, match="insufficient funds"):
        filled().add(transaction(ALICE, 0, cost=11), account_nonce=0, balance=10)


def test_replacement_requires_a_10_percent_fee_bump() -> None:
    first = transaction(ALICE, 0, fee=100, tip=10)
    pool = filled(first)
    for fee, tip in ((109, 11), (110, 10)):
        with pytest.raises(PoolError, match="replacement transaction underpriced"):
            pool.add(transaction(ALICE, 0, fee=fee, tip=tip), account_nonce=0, balance=RICH)
    better = transaction(ALICE, 0, fee=111, tip=11)
    pool.add(better, account_nonce=0, balance=RICH)
    assert pool.executable(lambda _: 0) == [better]
    assert pool.get(first.hash) is None


def test_pool_is_bounded_globally_and_per_sender() -> None:
    pool: TransactionPool[None] = TransactionPool(capacity=3, per_sender=2)
    pool.add(transaction(ALICE, 0), account_nonce=0, balance=RICH)
    pool.add(transaction(ALICE, 1), account_nonce=0, balance=RICH)
    with pytest.raises(PoolError, match="full for this account"):
        pool.add(transaction(ALICE, 2), account_nonce=0, balance=RICH)
    pool.add(transaction(BOB, 0), account_nonce=0, balance=RICH)
    with pytest.raises(PoolError, match="txpool is full"):
        pool.add(transaction(BOB, 1), account_nonce=0, balance=RICH)
    pool.discard([transaction(ALICE, 0)])
    pool.add(transaction(BOB, 1), account_nonce=0, balance=RICH)


def test_a_refused_transaction_leaves_no_trace() -> None:
    pool: TransactionPool[None] = TransactionPool(capacity=0)
    with pytest.raises(PoolError):
        pool.add(transaction(ALICE, 0), account_nonce=0, balance=RICH)
    assert order(pool) == []
    assert pool.next_nonce(ALICE, 0) == 0

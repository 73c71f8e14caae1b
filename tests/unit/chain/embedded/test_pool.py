"""The pool decides which transactions run, and in which order."""

from types import SimpleNamespace

import pytest

from hydra_node.chain.embedded.jsonrpc import RefusalError
from hydra_node.chain.embedded.producer import TransactionPool

ALICE, BOB = b"a" * 20, b"b" * 20
POOL = "hydra_node.chain.embedded.producer"


def transaction(sender: bytes, nonce: int, *, fee: int = 100, tip: int = 10) -> SimpleNamespace:
    identity = b"%s/%d/%d" % (sender[:1], nonce, fee)
    return SimpleNamespace(hash=identity, sender=sender, nonce=nonce, max_fee_per_gas=fee, max_priority_fee_per_gas=tip)


def filled(*transactions: SimpleNamespace) -> TransactionPool:
    pool = TransactionPool()
    for each in transactions:
        pool.add(each)
    return pool


def order(pool: TransactionPool, nonces: dict[bytes, int] | None = None) -> list[tuple[bytes, int]]:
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
    pool.add(transaction(ALICE, 1))
    assert order(pool) == [(b"a", 0), (b"a", 1), (b"a", 2)]
    assert pool.next_nonce(ALICE, 0) == 3


def test_stale_nonces_are_dropped() -> None:
    stale = transaction(ALICE, 0)
    pool = filled(stale, transaction(ALICE, 1))
    assert order(pool, {ALICE: 1}) == [(b"a", 1)]
    assert pool.get(stale.hash) is None
    assert len(pool._waiting) == 1


def test_duplicate_is_rejected() -> None:
    pool = filled(transaction(ALICE, 0))
    with pytest.raises(RefusalError, match="already known"):
        pool.add(transaction(ALICE, 0))


def test_replacement_requires_a_10_percent_fee_bump() -> None:
    first = transaction(ALICE, 0, fee=100, tip=10)
    pool = filled(first)
    for fee, tip in ((109, 11), (110, 10)):
        with pytest.raises(RefusalError, match="replacement transaction underpriced"):
            pool.add(transaction(ALICE, 0, fee=fee, tip=tip))
    better = transaction(ALICE, 0, fee=111, tip=11)
    pool.add(better)
    assert pool.executable(lambda _: 0) == [better]
    assert pool.get(first.hash) is None


def test_pool_is_bounded_globally_and_per_sender(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(f"{POOL}.MAX_TRANSACTIONS", 3)
    monkeypatch.setattr(f"{POOL}.MAX_PER_SENDER", 2)
    pool = TransactionPool()
    pool.add(transaction(ALICE, 0))
    pool.add(transaction(ALICE, 1))
    with pytest.raises(RefusalError, match="full for this account"):
        pool.add(transaction(ALICE, 2))
    pool.add(transaction(BOB, 0))
    with pytest.raises(RefusalError, match="txpool is full"):
        pool.add(transaction(BOB, 1))
    pool.discard([transaction(ALICE, 0).hash])
    pool.add(transaction(BOB, 1))


def test_a_refused_transaction_leaves_no_trace(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(f"{POOL}.MAX_TRANSACTIONS", 0)
    monkeypatch.setattr(f"{POOL}.MAX_PER_SENDER", 2)
    pool = TransactionPool()
    with pytest.raises(RefusalError):
        pool.add(transaction(ALICE, 0))
    assert order(pool) == []
    assert pool.next_nonce(ALICE, 0) == 0

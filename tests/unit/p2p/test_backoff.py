"""Dial backoff."""

import random

from harness.identities import seeded_identity
from hydra_node.p2p.backoff import INITIAL_DELAY, MAX_DELAY, MAX_PEERS, Backoff
from hydra_node.p2p.errors import PeerUnreachableError
from hydra_node.p2p.identity import PeerId

PEER = seeded_identity(bytes(32)).peer_id


def test_delay_is_capped_and_resets_on_success() -> None:
    backoff = Backoff(random.Random(1))
    delays = []
    for _ in range(12):
        backoff.record_failure(PEER, 100.0, PeerUnreachableError("away"))
        delays.append(backoff.delay(PEER, 100.0))
    assert INITIAL_DELAY / 2 <= delays[0] <= INITIAL_DELAY
    assert MAX_DELAY / 2 <= delays[-1] <= MAX_DELAY
    assert backoff.delay(PEER, 100.0 + MAX_DELAY) == 0
    backoff.reset(PEER)
    assert backoff.delay(PEER, 100.0) == 0


def test_queued_callers_share_a_failure() -> None:
    backoff = Backoff(random.Random(1))
    error = PeerUnreachableError("away")
    backoff.record_failure(PEER, 100.0, error)
    assert backoff.error_since(PEER, 99.0) is error
    assert backoff.error_since(PEER, 101.0) is None


def test_memory_is_bounded() -> None:
    backoff = Backoff(random.Random(1))
    for number in range(MAX_PEERS + 10):
        backoff.record_failure(PeerId(str(number)), 0.0, PeerUnreachableError("away"))
    assert backoff.delay(PeerId("0"), 0.0) == 0
    assert backoff.delay(PeerId(str(MAX_PEERS + 9)), 0.0) > 0

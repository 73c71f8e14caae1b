"""Sixty-four peers as real processes, of which some are killed."""

import random
import sys

import pytest

from tests.support.p2p.many_peers import many_peers

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(900),
    pytest.mark.skipif(sys.platform == "win32", reason="processes are not forked on Windows"),
]


@pytest.mark.slow
def test_all_keys_are_found_after_a_tenth_of_the_peers_was_killed() -> None:
    draw = random.Random(4)
    with many_peers(64) as peers:
        names = [peer.name for peer in peers]
        killed = draw.sample(peers, 7)
        for peer in killed:
            peer.process.kill()
            peer.process.join()
        readers = draw.sample([peer for peer in peers if peer not in killed], 16)
        for reader in readers:
            reader.pipe.send(names)
        assert {reader.name: missing for reader in readers if (missing := reader.receive())} == {}

"""Peers cannot exhaust a member's memory, displace others' messages, or make it send what nobody can decode."""

import pytest

from hydra_node.allreduce.consensus.slot import EarlyMessages
from hydra_node.allreduce.core import messages as msg
from hydra_node.allreduce.core.record import Commitment
from hydra_node.allreduce.tensor.codec import CODECS
from hydra_node.p2p.errors import FrameTooLargeError

PART = msg.ResultPart(height=2, view=1, attempt=0, owner="owner", spec_id=b"", start=0, size=1)


def test_flood_of_early_vectors_is_bounded_and_displaces_nothing() -> None:
    early, members = EarlyMessages(), {"flooder", "honest"}
    for number in range(1000):
        early.add("flooder", PART, members)
        early.add(f"stranger {number}", PART, members)
    early.add("honest", PART, members)
    senders = [sender for sender, _ in early.drain()]
    assert "honest" in senders and len(senders) <= 5


def test_shard_with_a_leaders_oversized_ranges_is_not_sent() -> None:
    commitment = Commitment(b"swarm", 0, "honest", 1, ((2**40, 2**40),) * 30_000, 0, 1, ())
    with pytest.raises(FrameTooLargeError):
        msg.encode(msg.Shard(commitment=commitment), CODECS["fp32"])

"""A peer cannot make a member decode more of the log than one batch at a time."""

import pytest

from hydra_node.allreduce.core import messages
from hydra_node.allreduce.core.commit_proof import CommitProof
from hydra_node.allreduce.core.log import Entry
from hydra_node.allreduce.core.record import genesis
from hydra_node.allreduce.errors import MalformedMessageError

LARGE = Entry(genesis(b"swarm", ("ann",), (0,) * 100_000, 0), CommitProof(b"", 0, 0, 0, {}))


def test_a_receiver_takes_the_batch_that_a_sender_makes_and_no_more() -> None:
    batch = messages.first_batch([LARGE] * 20)
    assert messages.unpack_entries(messages.pack_entries(batch)) == batch
    with pytest.raises(MalformedMessageError, match="too large"):
        messages.unpack_entries(messages.pack_entries([*batch, LARGE]))


def test_a_checkpoint_may_have_a_longer_history_than_a_batch() -> None:
    proof, state = messages.unpack_state(messages.pack_state([LARGE] * 20, b"state"))
    assert (len(proof), bytes(state)) == (20, b"state")

"""What a trainer signs along with its contribution: the loss, and a hash that only the computation yields.

The *execution hash* covers a gradient's trace, which is never sent, and names its signer. A trainer that signs a copy
of another's gradient therefore signs a false hash.
"""

import msgspec
import numpy as np
from blake3 import blake3

from hydra_node.allreduce.tensor.vectors import DTYPE, from_bytes, raw
from hydra_node.compute.engine.model import Gradient
from hydra_node.compute.optim.optimizers import canonicalize


def execution_hash(trace: bytes | memoryview, *context: bytes | int | str) -> bytes:
    """Return a hash that proves the computation of a `trace` within a `context`, such as the signer's role and key."""
    return blake3(msgspec.msgpack.encode(("hydra-execution/1", *context, trace))).digest()


def attachment(computed: Gradient, swarm: bytes, step: int, peer: str) -> bytes:
    """Return the bytes that `peer` attaches to a contribution: its float32 loss, then its execution hash."""
    with np.errstate(over="ignore"):
        loss = np.array([computed.loss], DTYPE)
    canonicalize(loss)
    return loss.tobytes() + execution_hash(raw(computed.trace), "trainer", peer, swarm, step)


def attached_loss(attached: bytes) -> float:
    """Return the loss in an attachment, or NaN if it is malformed."""
    if len(attached) < DTYPE.itemsize:
        return float("nan")
    return float(from_bytes(attached[: DTYPE.itemsize])[0])

"""What one trainer contributes to a step. It depends only on the replicated state and the trainer's samples."""

import math
from collections.abc import Callable

import msgspec
import numpy as np
from blake3 import blake3

from hydra_node.allreduce.tensor.vectors import DTYPE, from_bytes, raw
from hydra_node.compute.data.samples import Samples
from hydra_node.compute.engine.model import Gradient, Model
from hydra_node.compute.optim.optimizers import canonicalize, norm


def contribution(model: Model, samples: Samples, gradient: Callable[[Samples], Gradient] | None = None) -> Gradient:
    """Return the gradient that a trainer contributes, before quantization.

    Args:
        model: Holds the parameters before the step.
        samples: The local batch.
        gradient: Computes the gradient at the model's parameters. Defaults to `model.gradient`.

    Returns:
        A float32 vector of shape (model.size,), the mean loss, and the sum of all execution traces. The vector is
        zero if any element would not be finite: the all-reduce drops such contributions, so a program could otherwise
        have its trainers work unpaid.
    """
    gradient = gradient or model.gradient
    computed = gradient(samples)
    if not math.isfinite(norm(computed.vector)):
        computed.vector.fill(0)
    return computed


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

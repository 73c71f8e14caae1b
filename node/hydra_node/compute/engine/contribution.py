"""What one trainer contributes to a step: its gradient, its loss, and a hash that proves that it did the computation.

The gradient depends only on the replicated training state and on the trainer's samples, so a validator can recompute
it. The *execution hash* covers intermediate values that are never sent (see `exact.execution_trace`) and names its
signer. A trainer that signs a copy of another's gradient therefore signs a false hash.
"""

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
    """Compute the gradient that a trainer contributes to a step for its samples, before quantization.

    A gradient with a NaN or an infinity is replaced by zeros. The other trainers would reject it, so a sponsor could
    otherwise get unpaid work with a model that overflows on purpose.

    Args:
        model: Holds the parameters before the step.
        samples: The trainer's samples for this step.
        gradient: Computes the gradient at the model's parameters. Defaults to `model.gradient`.

    Returns:
        The float32 gradient of shape (model.size,), the mean loss, and the execution trace, which consists of
        intermediate values that prove that the computation was done.
    """
    gradient = gradient or model.gradient
    computed = gradient(samples)
    if not math.isfinite(norm(computed.vector)):
        computed.vector.fill(0)
    return computed


def execution_hash(trace: bytes | memoryview, *context: bytes | int | str) -> bytes:
    """Return a hash that only a party who has computed a gradient itself can produce.

    Args:
        trace: The bytes of the gradient's execution trace: intermediate values that are never sent.
        context: What ties the hash to one party and one step, such as a role, a key and the step number. It keeps
            others from copying the hash.
    """
    return blake3(msgspec.msgpack.encode(("hydra-execution/1", *context, trace))).digest()


def attachment(computed: Gradient, swarm: bytes, step: int, peer: str) -> bytes:
    """Return the bytes that a trainer signs and sends with its gradient: its float32 loss, then its execution hash.

    Args:
        computed: The trainer's result for the step.
        swarm: The ID of the group of trainers that it works in.
        step: The number of the step.
        peer: The trainer's peer ID.
    """
    with np.errstate(over="ignore"):
        loss = np.array([computed.loss], DTYPE)
    canonicalize(loss)
    return loss.tobytes() + execution_hash(raw(computed.trace), "trainer", peer, swarm, step)


def attached_loss(attached: bytes) -> float:
    """Return the loss that a trainer has reported in the `attachment` of its gradient, or NaN if that is too short."""
    if len(attached) < DTYPE.itemsize:
        return float("nan")
    return float(from_bytes(attached[: DTYPE.itemsize])[0])

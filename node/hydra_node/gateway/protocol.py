"""The messages between a gateway and the browsers that compute for it; static/worker.js is the other side.

The gateway opens a WebSocket with a nonce, and the browser answers with a signed `Hello`. Then binary assignments and
results alternate. Signatures are EIP-191 personal messages, and numbers are little-endian.
"""

import hashlib
import math
import struct
from typing import Annotated

import msgspec
import numpy as np

from hydra_node.chain.wallet.signatures import recover_signer
from hydra_node.errors import HydraError
from hydra_node.gateway.ledger import BrowserId
from hydra_node.training.engine.compute import Gradient
from hydra_node.training.optim.optimizers import Vector

MAX_HELLO_BYTES = 512
MAX_LOSS = 1e4  # the loss is not checked, and only shown in the job's curves
_ASSIGNMENT = struct.Struct("<II")  # number and sample count, followed by the parameters and the samples
_RESULT = struct.Struct("<Iff65s3x")  # number, loss, seconds and signature, followed by the gradient


class InvalidMessageError(HydraError):
    """A browser's message is malformed or not signed by its key."""


class Hello(msgspec.Struct):
    """A browser's lowercase payout address, and its signature of the `session` text."""

    payout: Annotated[str, msgspec.Meta(pattern=r"^0x[0-9a-f]{40}\Z")]
    signature: Annotated[str, msgspec.Meta(pattern=r"^0x[0-9a-f]{130}\Z")]


def session(gateway: str, job_id: int, nonce: str, payout: str) -> str:
    """Return the text that identifies a connection in all of a browser's signatures."""
    return f"hydra-worker:{gateway.lower()}:{job_id}:{nonce}:{payout}"


def read_hello(data: str, gateway: str, job_id: int, nonce: str) -> BrowserId:
    """Return the browser that signed a `Hello`. Raises InvalidMessageError."""
    try:
        hello = msgspec.json.decode(data[:MAX_HELLO_BYTES], type=Hello)
    except (msgspec.DecodeError, RecursionError) as error:
        raise InvalidMessageError(f"invalid greeting: {error}") from None
    text = session(gateway, job_id, nonce, hello.payout)
    signer = recover_signer(text.encode(), bytes.fromhex(hello.signature[2:]))
    if signer is None or not int(hello.payout, 16):
        raise InvalidMessageError("invalid signature or payout address")
    return BrowserId(signer.lower(), hello.payout)


def assignment_message(number: int, count: int, parameters: Vector, samples: bytes) -> bytes:
    """Return an assignment of `count` encoded samples."""
    return b"".join((_ASSIGNMENT.pack(number, count), parameters.astype("<f4", copy=False).data, samples))


def result_bytes(parameters: int) -> int:
    """Return the size of a result for a model with this many trainable parameters."""
    return _RESULT.size + 4 * parameters


def read_result(data: bytes, text: str, signer: str, number: int, parameters: int) -> tuple[Gradient, float]:
    """Return the gradient and the claimed seconds of a result.

    Args:
        data: The message.
        text: The connection's `session` text.
        signer: The browser's lowercase address.
        number: That of the assignment to answer.
        parameters: The gradient's length.

    Raises:
        InvalidMessageError: The size, the number or the signature is wrong.
    """
    if len(data) != result_bytes(parameters):
        raise InvalidMessageError(f"a result has {len(data)} bytes", expected=str(result_bytes(parameters)))
    (answered, loss, seconds, signature), vector = _RESULT.unpack_from(data), memoryview(data)[_RESULT.size :]
    signed = f"{text}:{number}:0x{hashlib.sha256(vector).hexdigest()}"
    if answered != number or (recover_signer(signed.encode(), signature) or "").lower() != signer:
        raise InvalidMessageError("the result is not this browser's signed answer to its assignment")
    gradient = Gradient(np.frombuffer(vector, "<f4"), loss if 0 <= loss <= MAX_LOSS else 0.0)
    return gradient, seconds if math.isfinite(seconds) else 0.0


def receipt(escrow: str, job_id: int, browser: BrowserId, samples: int, wei: int) -> str:
    """Return the text that acknowledges a browser's cumulative samples and pay. `escrow` is "CHAIN_ID:ADDRESS"."""
    return f"hydra-receipt:{escrow.lower()}:{job_id}:{browser.signer}:{browser.payout}:{samples}:{wei}"

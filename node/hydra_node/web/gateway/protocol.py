"""The messages between a gateway and the browsers that compute for it; static/worker.js is the other side.

The gateway opens a WebSocket with a nonce, and the browser answers with a signed `_Hello`. Then binary assignments and
results alternate. Signatures are EIP-191 personal messages, and numbers are little-endian.
"""

import gzip
import hashlib
import struct
from typing import Annotated

import msgspec
import numpy as np

from hydra_node.chain.wallet.signatures import recover_signer
from hydra_node.compute.engine.layout import MicroBatch
from hydra_node.compute.engine.model import Gradient
from hydra_node.compute.exact.execution_trace import TRACE_SIZE
from hydra_node.compute.optim.optimizers import Vector
from hydra_node.errors import HydraError
from hydra_node.web.gateway.ledger import BrowserId

MAX_HELLO_BYTES = 512
_ASSIGNMENT = struct.Struct("<III")  # number, samples and parameter count; then the parameters and the micro-batch
_RESULT = struct.Struct("<I65s3x")  # number and signature; then the gradient, trace and loss, in float32


class InvalidMessageError(HydraError):
    """A browser's message is malformed or not signed by its key."""


class _Hello(msgspec.Struct):
    """A browser's lowercase payout address, and its signature of the `session` text."""

    payout: Annotated[str, msgspec.Meta(pattern=r"^0x[0-9a-f]{40}\Z")]
    signature: Annotated[str, msgspec.Meta(pattern=r"^0x[0-9a-f]{130}\Z")]


def session(gateway: str, job_id: int, nonce: str, payout: str) -> str:
    """Return the text that identifies a connection in all of a browser's signatures."""
    return f"hydra-worker:{gateway.lower()}:{job_id}:{nonce}:{payout}"


def read_hello(data: str, gateway: str, job_id: int, nonce: str) -> BrowserId:
    """Return the browser that signed a `_Hello`. Raises InvalidMessageError."""
    try:
        hello = msgspec.json.decode(data[:MAX_HELLO_BYTES], type=_Hello)
    except (msgspec.DecodeError, RecursionError) as error:
        raise InvalidMessageError(f"invalid greeting: {error}") from None
    text = session(gateway, job_id, nonce, hello.payout)
    signer = recover_signer(text.encode(), bytes.fromhex(hello.signature[2:]))
    if signer is None or not int(hello.payout, 16):
        raise InvalidMessageError("invalid signature or payout address")
    return BrowserId(signer.lower(), hello.payout)


def encode_micro_batch(batch: MicroBatch) -> bytes:
    """Return gzip of: a header's length (uint32), the JSON header, and the elements of each tensor that it lists."""
    tensors = [(name, tensor.dtype.name, tensor.shape) for name, tensor in batch.inputs.items()]
    header = msgspec.json.encode({"bucket": batch.bucket, "tensors": tensors})
    elements = b"".join(tensor.tobytes() for tensor in batch.inputs.values())
    return gzip.compress(len(header).to_bytes(4, "little") + header + elements, compresslevel=1, mtime=0)


def assignment_message(number: int, batch: MicroBatch, parameters: Vector | None) -> bytes:
    """Return an assignment. Without `parameters`, the browser keeps those of its previous one."""
    if parameters is None:
        parameters = np.zeros(0, np.float32)
    header = _ASSIGNMENT.pack(number, batch.samples, len(parameters))
    return b"".join((header, parameters.data, encode_micro_batch(batch)))


def result_bytes(parameters: int) -> int:
    """Return the size of a result for a model with this many trainable parameters."""
    return _RESULT.size + 4 * (parameters + TRACE_SIZE + 1)


def result_digest(result: Gradient) -> str:
    """Return the SHA-256 of a gradient, its trace and its loss. A browser signs it, and a check compares it."""
    digest = hashlib.sha256(result.vector.data)
    digest.update(result.trace.data)
    digest.update(np.float32(result.loss).tobytes())
    return f"0x{digest.hexdigest()}"


def read_result(data: bytes, text: str, signer: str, number: int, parameters: int) -> Gradient:
    """Return the gradient, the loss and the trace in a result.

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
    answered, signature = _RESULT.unpack_from(data)
    values = np.frombuffer(data, np.float32, offset=_RESULT.size)
    result = Gradient(values[:parameters], float(values[-1]), values[parameters:-1])
    signed = f"{text}:{number}:{result_digest(result)}"
    if answered != number or (recover_signer(signed.encode(), signature) or "").lower() != signer:
        raise InvalidMessageError("the result is not this browser's signed answer to its assignment")
    return result


def receipt(escrow: str, job_id: int, browser: BrowserId, samples: int, wei: int) -> str:
    """Return the text that acknowledges a browser's cumulative samples and pay. `escrow` is "CHAIN_ID:ADDRESS"."""
    return f"hydra-receipt:{escrow.lower()}:{job_id}:{browser.signer}:{browser.payout}:{samples}:{wei}"

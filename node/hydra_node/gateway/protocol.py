"""The messages between a gateway and the browsers that compute for it.

The gateway opens a WebSocket with a nonce, and the browser answers with a signed `_Hello`. The gateway then sends
binary assignments, which the browser answers in order, and empty texts as heartbeats. Signatures are EIP-191 personal
messages, and numbers are little-endian.
"""

import gzip
import hashlib
import struct
from typing import Annotated, NamedTuple

import msgspec
import numpy as np

from hydra_node.chain.wallet.signatures import recover_signer
from hydra_node.compute.engine.layout import MicroBatch
from hydra_node.compute.engine.model import Gradient
from hydra_node.compute.exact.execution_trace import TRACE_SIZE
from hydra_node.compute.optim.optimizers import Vector
from hydra_node.errors import HydraError

MAX_HELLO_BYTES = 512
_ASSIGNMENT = struct.Struct("<III")  # number, samples and parameter count; then the parameters and the micro-batch
_RESULT = struct.Struct("<If65s3x")  # number, seconds and signature; then the gradient, trace and loss, in float32

Address = Annotated[str, msgspec.Meta(pattern=r"^0x(?!0{40})[0-9a-f]{40}\Z")]
Signature = Annotated[str, msgspec.Meta(pattern=r"^0x[0-9a-f]{130}\Z")]


class InvalidMessageError(HydraError):
    """A browser's message is malformed or not signed by its key."""


class _Hello(msgspec.Struct):
    """A browser's lowercase address, and its signature of the `session_text`."""

    address: Address
    signature: Signature


class Assignment(NamedTuple):
    """A micro-batch for a browser.

    Attributes:
        number: Identifies the assignment in the browser's signature.
        batch: The samples.
        parameters: The weights, or None if they are those of the browser's previous assignment.
        seconds: The time in which its answer is expected. None marks a trial, which only measures the device.
    """

    number: int
    batch: MicroBatch
    parameters: Vector | None
    seconds: float | None


class SignedResult(NamedTuple):
    """A browser's `gradient`, the `digest` of it that it has signed, and the `seconds` that it claims to have taken."""

    gradient: Gradient
    digest: str
    seconds: float


def signer_of(text: str, signature: str) -> str:
    """Return the lowercase address that made a `Signature`, or an empty string if it is invalid."""
    return (recover_signer(text.encode(), bytes.fromhex(signature[2:])) or "").lower()


def session_text(gateway: str, job_id: int, nonce: str, address: str) -> str:
    """Return the text that identifies a connection in all of a browser's signatures."""
    return f"hydra-worker:{gateway.lower()}:{job_id}:{nonce}:{address}"


def read_hello(data: str, gateway: str, job_id: int, nonce: str) -> str:
    """Return the lowercase address of the browser that signed a `_Hello`. Raises InvalidMessageError."""
    try:
        hello = msgspec.json.decode(data[:MAX_HELLO_BYTES], type=_Hello)
    except (msgspec.DecodeError, RecursionError) as error:
        raise InvalidMessageError(f"invalid greeting: {error}") from None
    if signer_of(session_text(gateway, job_id, nonce, hello.address), hello.signature) != hello.address:
        raise InvalidMessageError("the greeting has an invalid signature")
    return hello.address


def encode_micro_batch(batch: MicroBatch) -> bytes:
    """Return gzip of: a header's length (uint32), the JSON header, and the elements of each tensor that it lists."""
    tensors = [(name, tensor.dtype.name, tensor.shape) for name, tensor in batch.inputs.items()]
    header = msgspec.json.encode({"bucket": batch.bucket, "tensors": tensors})
    elements = b"".join(tensor.tobytes() for tensor in batch.inputs.values())
    return gzip.compress(len(header).to_bytes(4, "little") + header + elements, compresslevel=1, mtime=0)


def assignment_message(assignment: Assignment) -> bytes:
    """Encode an assignment. A trial states no samples, since it pays for none."""
    number, batch, parameters, seconds = assignment
    if parameters is None:
        parameters = np.zeros(0, np.float32)
    samples = 0 if seconds is None else batch.samples
    return b"".join((_ASSIGNMENT.pack(number, samples, len(parameters)), parameters.data, encode_micro_batch(batch)))


def result_bytes(parameters: int) -> int:
    """Return the size of a result for a model with this many trainable parameters."""
    return _RESULT.size + 4 * (parameters + TRACE_SIZE + 1)


def result_digest(result: Gradient) -> str:
    """Return the SHA-256 of a gradient, its trace and its loss. A browser signs it, and a check compares it."""
    digest = hashlib.sha256(result.vector.data)
    digest.update(result.trace.data)
    digest.update(np.float32(result.loss).tobytes())
    return f"0x{digest.hexdigest()}"


def read_result(data: bytes, text: str, signer: str, number: int, parameters: int) -> SignedResult:
    """Decode and authenticate a result.

    Args:
        data: The message.
        text: The connection's `session_text`.
        signer: The browser's lowercase address.
        number: The number of the assignment that the result must answer.
        parameters: The gradient's length.

    Raises:
        InvalidMessageError: The size, the number or the signature is wrong.
    """
    if len(data) != result_bytes(parameters):
        raise InvalidMessageError(f"a result has {len(data)} bytes", expected=str(result_bytes(parameters)))
    answered, seconds, signature = _RESULT.unpack_from(data)
    values = np.frombuffer(data, np.float32, offset=_RESULT.size)
    result = Gradient(values[:parameters], float(values[-1]), values[parameters:-1])
    digest = result_digest(result)
    if answered != number or signer_of(f"{text}:{number}:{digest}", f"0x{signature.hex()}") != signer:
        raise InvalidMessageError("the result is not this browser's signed answer to its assignment")
    if not seconds >= 0:  # also true of NaN
        raise InvalidMessageError(f"a result took {seconds} seconds")
    return SignedResult(result, digest, seconds)

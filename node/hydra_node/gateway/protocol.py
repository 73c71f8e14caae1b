"""The WebSocket messages between a gateway and the browsers that compute gradients for it.

When a socket opens, the gateway sends a random nonce, and the browser answers with a signed `BrowserHello`. The gateway
then sends binary assignments, which the browser answers in order, and empty text messages as heartbeats. Signatures are
EIP-191 personal messages, and numbers are little-endian. The browser's side is static/compute/messages.js.
"""

import gzip
import hashlib
import struct
from typing import Annotated, NamedTuple

import msgspec
import numpy as np

from hydra_node.chain.wallet.signatures import recover_signer
from hydra_node.compute.engine.manifest import MicroBatch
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
    """A WebSocket message from a browser is malformed, or does not have that browser's signature."""


class BrowserHello(msgspec.Struct):
    """A browser's first message on a WebSocket. Its addresses are in lowercase.

    Attributes:
        address: The address of the browser's key.
        signature: That key's signature of the `greeting_text`.
        payout: The address that is to receive the browser's pay, if that is not its key's.
    """

    address: Address
    signature: Signature
    payout: Address | None = None


class Assignment(NamedTuple):
    """A micro-batch whose gradient the gateway asks a browser to compute.

    Attributes:
        number: Identifies the assignment. The browser signs it together with the result.
        batch: The micro-batch's input tensors.
        parameters: The model's trainable weights, or None if they are those of the browser's previous assignment.
        seconds: The time within which the result is expected. None marks an unpaid trial, which only measures the
            device's speed.
    """

    number: int
    batch: MicroBatch
    parameters: Vector | None
    seconds: float | None


class SignedResult(NamedTuple):
    """A browser's answer to an assignment, whose signature has been verified.

    Attributes:
        gradient: The gradient of the micro-batch, with its loss. Nothing says yet that it is correct.
        digest: The `result_digest` of the gradient, which the browser has signed.
        seconds: How long the browser claims to have computed.
    """

    gradient: Gradient
    digest: str
    seconds: float


def signer_of(text: str, signature: str) -> str:
    """Return the lowercase address that has signed `text` with an EIP-191 signature, or "" if that is invalid."""
    return (recover_signer(text.encode(), bytes.fromhex(signature[2:])) or "").lower()


def session_text(gateway: str, job_id: int, nonce: str, address: str) -> str:
    """Return the text that a browser includes in everything that it signs on one WebSocket.

    It names the gateway, the job, the socket's random nonce and the browser's address, so that a signature cannot be
    replayed on another connection.
    """
    return f"hydra-worker:{gateway.lower()}:{job_id}:{nonce}:{address}"


def greeting_text(session: str, payout: str | None) -> str:
    """Return the text that a browser signs to open the connection `session`, and to name its `payout` address."""
    return f"{session}:payout:{payout}" if payout else session


def read_hello(data: str, gateway: str, job_id: int, nonce: str) -> BrowserHello:
    """Verify the signed greeting with which a browser opens a WebSocket, and return it.

    Raises:
        InvalidMessageError: The greeting is malformed, or was not signed for this gateway, job and nonce.
    """
    try:
        hello = msgspec.json.decode(data[:MAX_HELLO_BYTES], type=BrowserHello)
    except (msgspec.DecodeError, RecursionError) as error:
        raise InvalidMessageError(f"invalid greeting: {error}") from None
    text = greeting_text(session_text(gateway, job_id, nonce, hello.address), hello.payout)
    if signer_of(text, hello.signature) != hello.address:
        raise InvalidMessageError("the greeting has an invalid signature")
    return hello


def encode_micro_batch(batch: MicroBatch) -> bytes:
    """Serialize a micro-batch's input tensors for a browser.

    The result is the gzip of three parts: the length of a header as a uint32, that header in JSON, and the raw elements
    of each tensor that the header lists.
    """
    tensors = [(name, tensor.dtype.name, tensor.shape) for name, tensor in batch.inputs.items()]
    header = msgspec.json.encode({"bucket": batch.bucket, "tensors": tensors})
    elements = b"".join(tensor.tobytes() for tensor in batch.inputs.values())
    return gzip.compress(len(header).to_bytes(4, "little") + header + elements, compresslevel=1, mtime=0)


def assignment_message(assignment: Assignment) -> bytes:
    """Serialize an assignment as a binary WebSocket message: a header, any new weights, and the micro-batch.

    The header of an unpaid trial states zero samples, so that the page does not count it as work.
    """
    number, batch, parameters, seconds = assignment
    if parameters is None:
        parameters = np.zeros(0, np.float32)
    samples = 0 if seconds is None else batch.samples
    return b"".join((_ASSIGNMENT.pack(number, samples, len(parameters)), parameters.data, encode_micro_batch(batch)))


def result_bytes(parameters: int) -> int:
    """Return the size in bytes of a browser's result message, for a model with this many trainable parameters."""
    return _RESULT.size + 4 * (parameters + TRACE_SIZE + 1)


def result_digest(result: Gradient) -> str:
    """Return the SHA-256, in hexadecimal, of a micro-batch's gradient, execution trace and loss.

    A browser signs this digest. The gateway checks a result by recomputing it and comparing the two digests.
    """
    digest = hashlib.sha256(result.vector.data)
    digest.update(result.trace.data)
    digest.update(np.float32(result.loss).tobytes())
    return f"0x{digest.hexdigest()}"


def read_result(data: bytes, text: str, signer: str, number: int, parameters: int) -> SignedResult:
    """Decode a browser's binary result message, and verify its signature. The gradient itself is not checked.

    Args:
        data: The WebSocket message.
        text: The connection's `session_text`.
        signer: The browser's lowercase address.
        number: The number of the assignment that the result must answer.
        parameters: The number of the model's trainable parameters, which is the gradient's length.

    Raises:
        InvalidMessageError: The size, the number, the signature or the claimed time is wrong.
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

"""Clients of a gateway's compute protocol in Python, and a gateway without a chain to serve them."""

import contextlib
import gzip
import hashlib
import json
import math
import struct
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple, cast

import aiohttp
import numpy as np

from hydra_node.chain.amounts import HYDRA_TOKEN
from hydra_node.chain.bindings.structs import TrainingTerms
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.wallet.keystore import Wallet
from hydra_node.compute.engine.layout import MicroBatch
from hydra_node.compute.engine.model import FlatModel
from hydra_node.compute.engine.program import Program
from hydra_node.compute.engine.workload import RemoteGradient
from hydra_node.protocol.jobs.job import StoredJob
from hydra_node.web.gateway import protocol
from hydra_node.web.gateway.compute import ComputeOptions, ComputeService
from hydra_node.web.gateway.download import prepare_download
from hydra_node.web.gateway.server import Gateway

GATEWAY = Wallet.from_key(b"\1" * 32)
JOB_ID = 1
RATE = 10**15


class ScriptedBrowser:
    """A browser with the key `number`, paid to its own address. Browsers on one event loop can share a `model`."""

    def __init__(self, number: int, model: FlatModel) -> None:
        self.wallet, self._model = Wallet.from_key(hashlib.sha256(b"%d" % number).digest()), model
        self.address, self._session = self.wallet.address.lower(), ""
        self._parameters = np.zeros(0, np.float32)

    async def connect(self, http: aiohttp.ClientSession, url: str, subnet: int = 0) -> Any:
        """Open and authenticate a WebSocket, as if through a proxy from a public /24 `subnet`."""
        headers = {"X-Forwarded-For": f"11.0.{subnet}.1"}
        socket = await http.ws_connect(f"{url}/compute/socket/{JOB_ID}", headers=headers, max_msg_size=0)
        self._session = protocol.session(GATEWAY.address, JOB_ID, await socket.receive_str(), self.address)
        signature = self.wallet.sign_message(self._session)
        await socket.send_json({"payout": self.address, "signature": f"0x{signature.hex()}"})
        return socket

    def answer(self, assignment: bytes) -> bytes:
        """Return the signed, correct result."""
        number, samples, size = struct.unpack_from("<III", assignment)
        if size:
            self._parameters = np.frombuffer(assignment, np.float32, size, offset=12)
        self._model.load(self._parameters)
        result = self._model.micro_gradient(_decode(assignment[12 + 4 * size :], samples))
        signature = self.wallet.sign_message(f"{self._session}:{number}:{protocol.result_digest(result)}")
        header = struct.pack("<I65s3x", number, signature)
        return header + result.vector.tobytes() + result.trace.tobytes() + struct.pack("<f", result.loss)

    async def work(self, socket: Any) -> None:
        """Answer assignments until the socket closes."""
        with contextlib.suppress(ConnectionError):
            async for message in socket:
                await socket.send_bytes(self.answer(message.data))


def _decode(encoded: bytes, samples: int) -> MicroBatch:
    data = gzip.decompress(encoded)
    offset = 4 + int.from_bytes(data[:4], "little")
    header = json.loads(data[4:offset])
    inputs = {}
    for name, dtype, shape in header["tensors"]:
        inputs[name] = np.frombuffer(data, dtype, math.prod(shape), offset).reshape(shape).copy()
        offset += inputs[name].nbytes
    return MicroBatch(header["bucket"], inputs, samples)


class Served(NamedTuple):
    """A running gateway's URL, and its function of a step's gradient, which must run in another thread."""

    url: str
    gradient: RemoteGradient


@contextlib.asynccontextmanager
async def served(
    program: Program,
    folder: Path,
    *,
    rate: int = RATE,
    stake: int = 10 * RATE,
    certified_samples: Callable[[], int] = lambda: 10**9,
) -> AsyncIterator[Served]:
    """Offer a job on loopback, with the default commission. `rate` and `stake` are in wei."""
    client = SimpleNamespace(
        address=GATEWAY.address,
        currency=HYDRA_TOKEN,
        sign_message=GATEWAY.sign_message,
        deployment=SimpleNamespace(chain_id=1),
        escrow=SimpleNamespace(address="0xe5c0"),
    )
    service = ComputeService(cast(ChainClient, client), folder, ComputeOptions(), lambda _: certified_samples())
    job = StoredJob(JOB_ID, program.spec, TrainingTerms(rate, stake, program.spec.steps, 1))
    server = Gateway(service.routes(), behind_proxy=True)
    async with server.running("127.0.0.1", 0) as port, service.offering(job, prepare_download(program)) as remote:
        yield Served(f"http://127.0.0.1:{port}", remote)

"""Clients of a gateway's compute protocol that compute with torch, and a gateway without a chain to serve them."""

import contextlib
import gzip
import hashlib
import json
import math
import struct
import time
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple, cast

import aiohttp
import numpy as np

from hydra_node.chain.bindings.structs import TrainingTerms
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.wallet.keystore import Wallet
from hydra_node.gateway import protocol
from hydra_node.gateway.compute import ComputeOptions, ComputeService
from hydra_node.gateway.graph import GradientGraph
from hydra_node.gateway.server import Gateway
from hydra_node.jobs.job import Job
from hydra_node.training.data.samples import Samples
from hydra_node.training.engine.compute import FlatModel, gradient
from hydra_node.training.engine.workload import RemoteGradient
from hydra_node.training.tasks.base import Task

GATEWAY = Wallet.from_key(b"\1" * 32)
JOB_ID, RATE = 1, 10**15


class ScriptedBrowser:
    """A browser with the key `number`, paid to its own address. Browsers on one event loop can share a `model`."""

    def __init__(self, number: int, model: FlatModel) -> None:
        self.wallet, self._model = Wallet.from_key(hashlib.sha256(b"%d" % number).digest()), model
        self.address, self._session = self.wallet.address.lower(), ""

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
        (number,), size, started = struct.unpack_from("<I", assignment), self._model.size, time.monotonic()
        parameters = np.frombuffer(assignment, "<f4", size, offset=8)
        vector, loss = gradient(self._model, parameters, _decode(assignment[8 + 4 * size :]))
        signature = self.wallet.sign_message(f"{self._session}:{number}:0x{hashlib.sha256(vector.data).hexdigest()}")
        return struct.pack("<Iff65s3x", number, loss, time.monotonic() - started, signature) + vector.tobytes()

    async def work(self, socket: Any) -> None:
        """Answer assignments until the socket closes."""
        with contextlib.suppress(ConnectionError):
            async for message in socket:
                await socket.send_bytes(self.answer(message.data))


def _decode(encoded: bytes) -> Samples:
    data = gzip.decompress(encoded)
    offset, arrays = 4 + int.from_bytes(data[:4], "little"), {}
    for name, each in json.loads(data[4:offset])["inputs"].items():
        count, entries = sum(map(math.prod, each["shapes"])), each["entries"]
        values = np.frombuffer(data, each["type"], entries or count, offset)
        offset += values.nbytes
        if entries:
            planes = np.frombuffer(data, np.uint8, count * (1 + (entries > 256)), offset).reshape(-1, count)
            values, offset = values[np.array([1, 256])[: len(planes)] @ planes], offset + planes.size
        arrays[name] = values.reshape(-1, *each["shapes"][0][1:]).copy()
    return Samples(arrays["features"], arrays["labels"])


class _WithoutExport(ComputeService):
    async def _export(self, job: Job) -> GradientGraph:
        return GradientGraph(job.task, {}, {"micro_batch_size": 64})


class Served(NamedTuple):
    """A running gateway's URL, and its function of a step's gradient, which must run in another thread."""

    url: str
    gradient: RemoteGradient


@contextlib.asynccontextmanager
async def served(task: Task, samples: Samples, folder: Path) -> AsyncIterator[Served]:
    """Offer a job on loopback, with the default commission and check rate."""
    client = SimpleNamespace(
        address=GATEWAY.address,
        sign_message=GATEWAY.sign_message,
        deployment=SimpleNamespace(chain_id=1),
        escrow=SimpleNamespace(address="0xe5c0"),
        history=SimpleNamespace(find=lambda *_, **__: []),
    )
    service = _WithoutExport(cast(ChainClient, client), folder, ComputeOptions(), lambda *_: None)
    job = Job(JOB_ID, task, TrainingTerms(RATE, 1, task.spec.steps, 1, 1, 1), samples, samples)
    server = Gateway(service.routes(), behind_proxy=True)
    async with server.running("127.0.0.1", 0) as port, service.serving(job) as remote:
        yield Served(f"http://127.0.0.1:{port}", remote)

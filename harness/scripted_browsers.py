"""Clients of a gateway's compute protocol in Python, and a gateway without a chain to serve them."""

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
from unittest.mock import Mock

import aiohttp
import numpy as np

from hydra_node.chain.amounts import HYDRA_TOKEN
from hydra_node.chain.bindings.structs import TrainingTerms
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.wallet.keystore import Wallet
from hydra_node.compute.engine.manifest import MicroBatch
from hydra_node.compute.engine.model import FlatModel, Gradient
from hydra_node.compute.engine.program import Program
from hydra_node.compute.engine.workload import RemoteGradient
from hydra_node.compute.spec import TrainingSpec
from hydra_node.gateway import protocol
from hydra_node.gateway.compute.download import prepare_download
from hydra_node.gateway.compute.pool import ComputeOptions
from hydra_node.gateway.compute.routes import ComputeService
from hydra_node.gateway.compute.tabs import VolunteerTabs
from hydra_node.gateway.pay import invitations
from hydra_node.gateway.pay.ledger import BrowserLedger
from hydra_node.gateway.people.access import AccessApi, HostedPeople
from hydra_node.gateway.people.store import PeopleStore
from hydra_node.gateway.server import Gateway
from hydra_node.gateway.service import PROBATION
from hydra_node.protocol.jobs.job_files import StoredJob

GATEWAY = Wallet.from_key(b"\1" * 32)
JOB_ID = 1
RATE = 10**15


class SlowModel(FlatModel):
    """The model of a gateway that is slow enough for browsers to help it with a tiny job."""

    seconds = 0.05

    def micro_gradient(self, batch: MicroBatch) -> Gradient:
        time.sleep(self.seconds)  # stands in for computation, and leaves the processor to the browsers
        return super().micro_gradient(batch)


class ScriptedBrowser:
    """A browser with the key `number`. Browsers on one event loop can share a `model`."""

    def __init__(self, number: int, model: FlatModel, gateway: str = GATEWAY.address) -> None:
        self._gateway = gateway
        self.wallet, self._model = Wallet.from_key(hashlib.sha256(b"%d" % number).digest()), model
        self.address, self._session = self.wallet.address.lower(), ""
        self._parameters = np.zeros(0, np.float32)

    async def connect(
        self, http: aiohttp.ClientSession, url: str, subnet: int = 0, ticket: str = "", job: int = JOB_ID
    ) -> Any:
        """Open and authenticate a WebSocket, as if through a proxy from a public /24 `subnet`.

        A host's page also needs a person's `ticket`.
        """
        headers = {"X-Forwarded-For": f"11.0.{subnet}.1"}
        if ticket:
            headers["Sec-WebSocket-Protocol"] = ticket
        socket = await http.ws_connect(f"{url}/compute/socket/{job}", headers=headers, max_msg_size=0)
        self._session = protocol.session_text(self._gateway, job, await socket.receive_str(), self.address)
        signature = self.wallet.sign_message(self._session)
        await socket.send_json({"address": self.address, "signature": f"0x{signature.hex()}"})
        return socket

    async def account(self, http: aiohttp.ClientSession, url: str) -> Any:
        """Return what the gateway says about this key's money."""
        async with http.get(f"{url}/compute/accounts/{self.address}", raise_for_status=True) as response:
            return await response.json()

    def answer(self, assignment: bytes) -> bytes:
        """Return the signed, correct result."""
        number, samples, size = struct.unpack_from("<III", assignment)
        if size:
            self._parameters = np.frombuffer(assignment, np.float32, size, offset=12)
        self._model.load(self._parameters)
        result = self._model.micro_gradient(_decode(assignment[12 + 4 * size :], samples))
        signature = self.wallet.sign_message(f"{self._session}:{number}:{protocol.result_digest(result)}")
        header = struct.pack("<If65s3x", number, 0.0, signature)
        return header + result.vector.tobytes() + result.trace.tobytes() + struct.pack("<f", result.loss)

    async def work(self, socket: Any) -> None:
        """Answer assignments until the socket closes."""
        with contextlib.suppress(ConnectionError):
            async for message in socket:
                if message.data:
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
    ledger: BrowserLedger
    tabs: VolunteerTabs | None = None

    def invite(self) -> str:
        """Return the link of a new invitation."""
        with self.ledger.transaction() as db:
            invitations.remember_page(db, f"{self.url}/")
            return invitations.create(db).link


@contextlib.asynccontextmanager
async def served(program: Program, folder: Path, book: PeopleStore | None = None) -> AsyncIterator[Served]:
    """Offer a job on loopback, on default terms. With a `book` of people, serve it as a host's page does."""
    client = SimpleNamespace(
        address=GATEWAY.address,
        currency=HYDRA_TOKEN,
        sign_message=GATEWAY.sign_message,
        deployment=SimpleNamespace(chain_id=1),
        escrow=SimpleNamespace(address="0xe5c0"),
    )
    assert isinstance(program.spec, TrainingSpec)
    job = StoredJob(JOB_ID, program.spec, TrainingTerms(RATE, 10 * RATE, program.spec.steps, 1, seats=64))
    with BrowserLedger.opened(folder / "ledger.sqlite", needs_invitations=book is None) as ledger:
        tabs = VolunteerTabs(book, ledger) if book else None
        options = ComputeOptions(commission=0, probation=PROBATION) if book else ComputeOptions()
        service = ComputeService(cast(ChainClient, client), ledger, options, keep_inputs=lambda _: None, tabs=tabs)
        access = AccessApi(HostedPeople(book, lambda _code: None, GATEWAY, Mock())) if book else None
        server = Gateway(service.routes(), behind_proxy=True, access=access)
        async with server.running("127.0.0.1", 0) as port, service.offering(job, prepare_download(program)) as remote:
            yield Served(f"http://127.0.0.1:{port}", remote, ledger, tabs)

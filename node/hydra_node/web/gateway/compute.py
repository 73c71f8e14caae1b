"""The gateway's routes for browsers that compute: the job on offer, its files, assignments, and receipts."""

import asyncio
import contextlib
import secrets
from collections import Counter
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from functools import lru_cache, partial
from pathlib import Path
from typing import Any, NoReturn

import msgspec
from aiohttp import WSCloseCode, WSMsgType, web

from hydra_node.chain.contracts.client import ChainClient
from hydra_node.compute.engine.workload import RemoteGradient
from hydra_node.compute.spec import TrainingSpec, describe_model, job_title
from hydra_node.errors import HydraError
from hydra_node.p2p.tasks import race
from hydra_node.p2p.transport.rate_limit import subnet_to_evict
from hydra_node.protocol.jobs.job import StoredJob
from hydra_node.protocol.jobs.sandbox import JobSandbox
from hydra_node.web.gateway import protocol, sandboxed
from hydra_node.web.gateway.download import MAX_MEMORY_BYTES, Download
from hydra_node.web.gateway.ledger import BrowserId, LedgerState, WageLedger, ledger_path, saved_jobs
from hydra_node.web.gateway.payouts import read_transfers
from hydra_node.web.gateway.pool import Browser, BrowserAssignment, BrowserPool
from hydra_node.web.server import client_subnet

MAX_BROWSERS = 256
MAX_PER_SUBNET = 64
BUFFER_BYTES = 2 << 30  # for all browsers' assignments and results
HELLO_SECONDS = 20.0
PING_SECONDS = 25.0  # proxies close idle sockets
MIN_LINK_SPEED = 50_000  # bytes per second, below which a browser is disconnected
ANSWER_SECONDS = 300.0  # in addition to the transfers
RECEIPT_JOBS = 20  # the latest ones, for which receipts are issued
WRITE_BYTES = 1 << 16  # of a file at a time, so that a slow client holds little memory
REJECTED = 4000  # a close code after which the page does not reconnect


@dataclass(frozen=True, slots=True)
class ComputeOptions:
    """A gateway's terms.

    Attributes:
        commission: Its share of the pay for its browsers' samples, in basis points.
        check_rate: The lowest fraction of the results that it recomputes, however much pay a browser has at stake.
    """

    commission: int = 5000
    check_rate: float = 0.0


@dataclass(eq=False)
class _Connection:
    """The state of a WebSocket. `outbox` holds at most one assignment, and `reason` why the socket must close."""

    subnet: str
    browser: Browser | None = None
    outbox: asyncio.Queue[BrowserAssignment] = field(default_factory=asyncio.Queue)
    answered: asyncio.Event = field(default_factory=asyncio.Event)
    reason: asyncio.Future[tuple[int, str]] = field(default_factory=asyncio.Future)

    def close(self, code: int, reason: str) -> None:
        if not self.reason.done():
            self.reason.set_result((code, reason))


@dataclass(eq=False)
class _Offer:
    job: StoredJob
    download: Download
    pool: BrowserPool
    connections: list[_Connection] = field(default_factory=list)


class ComputeService:
    """Shares a trainer's work with browsers. It is the `remote` of its `TrainerOptions`.

    Args:
        client: Chain client with the trainer's wallet, which signs the receipts.
        folder: Holds the ledgers.
        options: Commission and check rate.
        certified_samples: Returns how many of the gateway's samples a job has certified. Must not block.
    """

    def __init__(
        self, client: ChainClient, folder: Path, options: ComputeOptions, certified_samples: Callable[[int], int]
    ) -> None:
        self._client = client
        self._folder = folder
        self._options = options
        self._certified_samples = certified_samples
        self._offer: _Offer | None = None
        self._sign = lru_cache(maxsize=4 * MAX_BROWSERS)(client.sign_message)
        self._read = lru_cache(maxsize=2 * RECEIPT_JOBS)(lambda path, _version: LedgerState.read(path))

    def routes(self) -> list[web.AbstractRouteDef]:
        address = "0x[0-9a-f]{40}"
        return [
            web.get("/compute/offer", self._describe),
            web.get("/compute/files/{name}", self._file, allow_head=False),
            web.get("/compute/socket/{job:[0-9]{1,18}}", self._socket),
            web.get(f"/compute/receipts/{{signer:{address}}}", self._receipts),
        ]

    def admit(self, spec: TrainingSpec) -> None:
        if not spec.browser_wait:
            raise HydraError("the job does not admit browsers", remedy="train it with stake-and-train")

    async def prepare(self, sandbox: JobSandbox) -> None:
        await asyncio.to_thread(sandbox.read, partial(sandboxed.check_fits))

    @contextlib.asynccontextmanager
    async def serving(self, job: StoredJob, sandbox: JobSandbox) -> AsyncIterator[RemoteGradient]:
        summary, parts = await asyncio.to_thread(sandbox.convert, partial(sandboxed.prepare_download), MAX_MEMORY_BYTES)
        download = Download(summary, {name: part.data for name, part in parts.items()})
        async with self.offering(job, download) as remote:
            yield remote

    @contextlib.asynccontextmanager
    async def offering(self, job: StoredJob, download: Download) -> AsyncIterator[RemoteGradient]:
        """Like `serving`, once the job's files are prepared."""
        path = ledger_path(self._folder, job.job_id)
        terms = LedgerState(str(job.terms.rate_per_sample), str(job.terms.stake), self._options.commission)
        certified_samples = partial(self._certified_samples, job.job_id)
        ledger = await asyncio.to_thread(WageLedger.open, path, terms, certified_samples, self._options.check_rate)
        offer = self._offer = _Offer(job, download, BrowserPool(job.spec, ledger))
        try:
            yield offer.pool.gradient
        finally:
            self._offer = None
            for connection in offer.connections:
                connection.close(WSCloseCode.GOING_AWAY, "The job has paused or ended.")

    async def _describe(self, _request: web.Request) -> web.StreamResponse:
        offer = self._offer
        if offer is None:
            return web.json_response(None)
        job = offer.job
        state = offer.pool.ledger.state
        return web.json_response(
            {
                "job": job.job_id,
                "gateway": self._client.address.lower(),
                "title": job_title(job.spec),
                "model": describe_model(job.spec),
                "wei_per_thousand": str(state.wage(1000)),  # one sample may earn less than a wei
                "currency": msgspec.to_builtins(self._client.currency),
                "commission": state.commission,
                "summary": msgspec.to_builtins(offer.download.summary),
            }
        )

    async def _file(self, request: web.Request) -> web.StreamResponse:
        name = request.match_info["name"]
        if self._offer is None or name not in self._offer.download.parts:
            raise web.HTTPNotFound(text="The gateway no longer offers this model.")
        part = self._offer.download.parts[name]
        response = web.StreamResponse(headers={"Content-Type": "application/octet-stream"})
        response.content_length = len(part)
        with contextlib.suppress(ConnectionError):
            await response.prepare(request)
            for start in range(0, len(part), WRITE_BYTES):
                await response.write(part[start : start + WRITE_BYTES])
        return response

    async def _receipts(self, request: web.Request) -> web.StreamResponse:
        return web.json_response(await asyncio.to_thread(self._receipts_of, request.match_info["signer"]))

    def _receipts_of(self, signer: str) -> list[dict[str, Any]]:
        """Sign what the saved ledgers owe for a key's work, which is what the gateway pays when a job ends."""
        receipts = []
        for job_id in saved_jobs(self._folder)[-RECEIPT_JOBS:]:
            path = ledger_path(self._folder, job_id)
            status = path.stat()
            state = self._read(path, (status.st_ino, status.st_mtime_ns))
            receipts += [self._receipt(job_id, state, each) for each in state.accounts if each.signer == signer]
        return receipts

    def _receipt(self, job_id: int, state: LedgerState, browser: BrowserId) -> dict[str, Any]:
        client = self._client
        account = state.accounts[browser]
        samples = 0 if account.banned else account.samples
        escrow = f"{client.deployment.chain_id}:{client.escrow.address}"
        text = protocol.receipt(escrow, job_id, browser, samples, state.wage(samples))
        transfers = read_transfers(self._folder, job_id) or {}
        return {
            "text": text,
            "signature": f"0x{self._sign(text.encode()).hex()}",
            "gateway": client.address,
            "paid": str(transfers.get(browser.payout, 0)),
            "currency": msgspec.to_builtins(client.currency),
            "banned": account.banned,
        }

    async def _socket(self, request: web.Request) -> web.StreamResponse:
        offer = self._offer
        if offer is None or offer.job.job_id != int(request.match_info["job"]):
            raise web.HTTPNotFound(text="The gateway no longer offers this job.")
        size = protocol.result_bytes(offer.job.spec.parameters)
        limit = max(size, protocol.MAX_HELLO_BYTES) + 1
        socket = web.WebSocketResponse(timeout=1.0, max_msg_size=limit, compress=False)
        connection = _admit(offer, client_subnet(request), min(MAX_BROWSERS, max(1, BUFFER_BYTES // (4 * size))))
        try:
            await socket.prepare(request)
            try:
                code, reason = await self._serve(offer, connection, socket)
            except protocol.InvalidMessageError as error:
                code = REJECTED
                reason = str(error)
            except (TimeoutError, ConnectionError):
                code = WSCloseCode.TRY_AGAIN_LATER
                reason = "The connection is too slow."
            finally:
                if connection.browser:
                    offer.pool.disconnect(connection.browser)
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(socket.close(code=code, message=reason.encode("ascii", "replace")[:120]), 2.0)
        finally:
            offer.connections.remove(connection)
            if request.transport is not None:
                request.transport.abort()  # a graceful close would keep unsent assignments in memory
        return socket

    async def _serve(self, offer: _Offer, connection: _Connection, socket: web.WebSocketResponse) -> tuple[int, str]:
        """Authenticate a browser and exchange assignments for results. Return the close code and reason."""
        gateway = self._client.address
        job_id = offer.job.job_id
        nonce = secrets.token_hex(16)
        pool = offer.pool
        await socket.send_str(nonce)
        async with asyncio.timeout(HELLO_SECONDS):
            hello = await socket.receive()
            if hello.type is not WSMsgType.TEXT:
                raise protocol.InvalidMessageError("expected a greeting")
        identity = protocol.read_hello(hello.data, gateway, job_id, nonce)
        if not pool.ledger.admits(identity, connection.subnet):
            banned = identity in pool.ledger.state.accounts
            return REJECTED, "This key returned a wrong result." if banned else "This job takes no more keys from here."
        browser = connection.browser = _browser(identity, connection)
        pool.connect(browser)
        session = protocol.session(gateway, job_id, nonce, identity.payout)
        size = offer.job.spec.parameters

        async def read() -> tuple[int, str]:
            while (message := await socket.receive()).type is WSMsgType.BINARY:
                assignment = browser.assignment
                if assignment is None or browser.result is not None:
                    raise protocol.InvalidMessageError("the result answers no assignment")
                expected = session, identity.signer, assignment.number, size
                pool.deliver(browser, await asyncio.to_thread(protocol.read_result, message.data, *expected))
                connection.answered.set()
            return WSCloseCode.OK, ""

        return await race(read(), _write(connection, socket), asyncio.wait_for(connection.reason, None))


async def _write(connection: _Connection, socket: web.WebSocketResponse) -> NoReturn:
    """Send assignments, and pings in between. Raises TimeoutError if one is not answered."""
    known_parameters = None
    while True:
        try:
            async with asyncio.timeout(PING_SECONDS):
                number, batch, parameters, _ = await connection.outbox.get()
        except TimeoutError:
            await socket.ping()
            continue
        new_parameters = None if parameters is known_parameters else parameters
        known_parameters = parameters
        message = await asyncio.to_thread(protocol.assignment_message, number, batch, new_parameters)
        connection.answered.clear()
        async with asyncio.timeout(ANSWER_SECONDS + (len(message) + parameters.nbytes) / MIN_LINK_SPEED):
            await socket.send_bytes(message)
            await connection.answered.wait()


def _browser(identity: BrowserId, connection: _Connection) -> Browser:
    """Return the handle through which the training thread uses a connection."""
    call = asyncio.get_running_loop().call_soon_threadsafe
    return Browser(
        identity,
        connection.subnet,
        send=lambda assignment: call(connection.outbox.put_nowait, assignment),
        reject=lambda reason: call(connection.close, REJECTED, reason),
    )


def _admit(offer: _Offer, subnet: str, limit: int) -> _Connection:
    """Add a connection. At the limit, the subnet with the most untrusted ones loses its oldest."""
    if sum(each.subnet == subnet for each in offer.connections) >= MAX_PER_SUBNET:
        raise web.HTTPTooManyRequests(text="Too many devices of this network are computing.")
    staying = [each for each in offer.connections if not each.reason.done()]
    if len(staying) >= limit:
        untrusted = [each for each in staying if not (each.browser and offer.pool.ledger.is_trusted(each.browser.id))]
        crowded = subnet_to_evict(Counter(each.subnet for each in untrusted), subnet)
        if not crowded:
            raise web.HTTPServiceUnavailable(text="The gateway is full.")
        evicted = next(each for each in untrusted if each.subnet == crowded)
        evicted.close(WSCloseCode.TRY_AGAIN_LATER, "The gateway is full.")
    connection = _Connection(subnet)
    offer.connections.append(connection)
    return connection

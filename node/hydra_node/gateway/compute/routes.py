"""The HTTP routes under /compute/ for browsers: the job on offer, its files, the WebSocket, and the pay."""

import asyncio
import contextlib
import secrets
from collections import Counter, deque
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Annotated, Any

import msgspec
from aiohttp import WSCloseCode, WSMsgType, hdrs, web

from hydra_node.chain.contracts.client import ChainClient
from hydra_node.compute.engine.workload import RemoteGradient
from hydra_node.compute.spec import TrainingSpec, describe_model, job_title
from hydra_node.errors import HydraError
from hydra_node.gateway import protocol
from hydra_node.gateway.compute import sandboxed
from hydra_node.gateway.compute.download import MAX_MEMORY_BYTES, Download
from hydra_node.gateway.compute.pool import NOT_INVITED, Browser, BrowserPool, ComputeOptions
from hydra_node.gateway.compute.tabs import LINK_ENDED, VolunteerTabs
from hydra_node.gateway.pay import invitations
from hydra_node.gateway.pay.ledger import BrowserLedger, WageTerms
from hydra_node.gateway.people.access import person_of
from hydra_node.gateway.people.store import Person, PersonState
from hydra_node.p2p.tasks import race
from hydra_node.p2p.transport.rate_limit import subnet_to_evict
from hydra_node.protocol.jobs.job_files import StoredJob
from hydra_node.runner.sandbox import JobSandbox
from hydra_node.web.server import client_key, read_json

MAX_BROWSERS = 256
MAX_PER_SUBNET = 64
MAX_PER_PERSON = 8  # on a host's page, where a large model leaves room for fewer sockets than a subnet may have
BUFFER_BYTES = 2 << 30  # for all browsers' assignments and results
HELLO_SECONDS = 20.0
HEARTBEAT_SECONDS = 20.0  # proxies close idle sockets, and a page cannot see pings
MIN_LINK_SPEED = 50_000  # bytes per second, below which a browser is disconnected
TRIAL_SECONDS = 300.0  # in addition to the transfers
# A measured device is disconnected after this many times its expected time, plus the time for a lost signal to return.
DEADLINE_FACTOR = 4
DEADLINE_SECONDS = 30.0
WRITE_BYTES = 1 << 16  # of a file at a time, so that a slow client holds little memory
REJECTED = 4000  # a close code after which the page does not reconnect


class _Redemption(msgspec.Struct):
    secret: Annotated[str, msgspec.Meta(max_length=64)]
    signer: protocol.Address


@dataclass(eq=False)
class _Connection:
    """The state of one browser's WebSocket.

    Attributes:
        subnet: Whose limit the socket counts toward. On a host's page, that is its person and not its IP subnet.
        person: Who has opened the socket, on a host's page.
        browser: The pool's record of the browser, once its greeting has been accepted.
        outbox: The assignments to send. The pool gives a browser only a few at a time.
        unanswered: The numbers of the assignments that were sent, each with the timer of its deadline.
        reason: The close code and the message with which the socket must close.
    """

    subnet: str
    person: Person | None = None
    browser: Browser | None = None
    outbox: asyncio.Queue[protocol.Assignment] = field(default_factory=asyncio.Queue)
    unanswered: deque[tuple[int, asyncio.TimerHandle]] = field(default_factory=deque)
    reason: asyncio.Future[tuple[int, str]] = field(default_factory=asyncio.Future)

    def close(self, code: int, reason: str) -> None:
        if not self.reason.done():
            self.reason.set_result((code, reason))

    async def until_closed(self) -> tuple[int, str]:
        return await self.reason


@dataclass(eq=False)
class _Offer:
    """The job on which browsers can work now, with its files and its connections."""

    job: StoredJob
    terms: WageTerms
    download: Download
    pool: BrowserPool
    connections: list[_Connection] = field(default_factory=list)


class ComputeService:
    """Offers the gateway's current training job to browsers, and connects them to the trainer through WebSockets.

    The trainer gets this object as the `remote` of its `TrainerOptions`, and calls `admit`, `prepare` and `serving`.

    Args:
        client: Chain client with the trainer's wallet.
        ledger: The record of the browsers' work and pay.
        options: The gateway's commission, and how many results it recomputes.
        keep_inputs: Called with a job's ID before any browser works on it. It must keep the job's files, so that a
            false result can be traced to its browser later. It may block.
        trains: Whether the gateway takes jobs. If not, it only shows the pay from earlier ones.
        tabs: Given on a host's page, where confirmed people compute in place of invited devices.
    """

    def __init__(
        self,
        client: ChainClient,
        ledger: BrowserLedger,
        options: ComputeOptions,
        keep_inputs: Callable[[int], object],
        *,
        trains: bool = True,
        tabs: VolunteerTabs | None = None,
    ) -> None:
        self._client = client
        self._ledger = ledger
        self._options = options
        self._keep_inputs = keep_inputs
        self._trains = trains
        self.tabs = tabs
        self._offer: _Offer | None = None
        self._greeting_turn = asyncio.Lock()  # or a flood would take the threads and the ledger from the trainer
        self._account_turn = asyncio.Lock()  # for the same reason, since anybody can ask about accounts

    def routes(self) -> list[web.AbstractRouteDef]:
        """Return the HTTP routes through which browsers find the job, download it, compute, and see their pay."""
        routes: list[web.AbstractRouteDef] = [
            web.get("/compute/offer", self._describe_offer),
            web.get("/compute/files/{name}", self._file, allow_head=False),
            web.get("/compute/socket/{job:[0-9]{1,18}}", self._socket),
        ]
        if self.tabs:  # a host's page has no invitations for devices, and shows nobody another person's account
            return [*routes, web.get("/compute/accounts/{signer}", self._show_own_account)]
        routes.append(web.get("/compute/accounts/{signer:0x[0-9a-f]{40}}", self._show_account))
        return [*routes, web.post("/compute/invitations", self._redeem)]

    def admit(self, spec: TrainingSpec) -> None:
        """Check that a job's spec allows browsers, before the trainer joins the job.

        Raises HydraError if it does not.
        """
        if not spec.browsers:
            raise HydraError("the job does not admit browsers", remedy="train it with stake-and-train")

    async def prepare(self, sandbox: JobSandbox) -> None:
        """Check that the job in the sandbox fits into a browser's memory.

        Raises UnsupportedModelError if it does not.
        """
        await asyncio.to_thread(sandbox.read, partial(sandboxed.check_fits))

    @contextlib.asynccontextmanager
    async def serving(self, job: StoredJob, sandbox: JobSandbox) -> AsyncIterator[RemoteGradient]:
        """Build a job's download in its sandbox, and offer the job to browsers for the duration of the context.

        Yields:
            The function with which the trainer computes a step's gradient together with the browsers.
        """
        summary, parts = await asyncio.to_thread(sandbox.convert, partial(sandboxed.prepare_download), MAX_MEMORY_BYTES)
        download = Download(summary, {name: part.data for name, part in parts.items()})
        async with self.offering(job, download) as remote:
            yield remote

    @contextlib.asynccontextmanager
    async def offering(self, job: StoredJob, download: Download) -> AsyncIterator[RemoteGradient]:
        """Offer a job whose `download` is already built to browsers, and disconnect them when the context ends.

        Yields:
            The function with which the trainer computes a step's gradient together with the browsers.
        """
        wanted = WageTerms(job.terms.rate_per_sample, self._options.commission)
        terms = await asyncio.to_thread(self._ledger.open_job, job.job_id, wanted)
        await asyncio.to_thread(self._keep_inputs, job.job_id)
        offer = self._offer = _Offer(job, terms, download, BrowserPool(self._ledger, job.job_id, self._options))
        try:
            yield offer.pool.gradient
        finally:
            # First, so that no browser connects while the others are being closed.
            self._offer = None
            for connection in offer.connections:
                connection.close(WSCloseCode.GOING_AWAY, "The job has paused or ended.")

    async def _describe_offer(self, request: web.Request) -> web.StreamResponse:
        if self.tabs and "cores" in request.query:
            await self.tabs.note_tab(request, lambda person: bool(self._offer and self._offer.pool.browsers_of(person)))
        offer = self._offer
        if offer is None:
            return web.json_response(None)
        job = offer.job
        terms = offer.terms
        return web.json_response(
            {
                "job": job.job_id,
                "gateway": self._client.address.lower(),
                "title": job_title(job.spec),
                "model": describe_model(job.spec),
                "wei_per_thousand": str(terms.wage(1000)),  # one sample may earn less than a wei
                "currency": msgspec.to_builtins(self._client.currency),
                "commission": terms.commission,
                "summary": msgspec.to_builtins(offer.download.summary),
            }
        )

    async def _file(self, request: web.Request) -> web.StreamResponse:
        if self.tabs:
            await self.tabs.admit(request)
        name = request.match_info["name"]
        if self._offer is None or name not in self._offer.download.parts:
            raise web.HTTPNotFound(text="The gateway no longer offers this model.")
        part = self._offer.download.parts[name]
        response = web.StreamResponse(headers={"Content-Type": "application/octet-stream"})
        response.content_length = len(part)
        with contextlib.suppress(ConnectionError):
            await response.prepare(request)
            for start in range(0, len(part), WRITE_BYTES):
                # Each write waits until the client has taken the earlier ones, so the whole part is never copied into a
                # buffer.
                await response.write(part[start : start + WRITE_BYTES])
        return response

    async def _show_own_account(self, request: web.Request) -> web.StreamResponse:
        person = person_of(request)
        async with self._account_turn:
            account = await asyncio.to_thread(self._describe_account, person.account.lower())
        return web.json_response(account | {"invited": person.state is PersonState.CONFIRMED})

    async def _show_account(self, request: web.Request) -> web.StreamResponse:
        async with self._account_turn:
            return web.json_response(await asyncio.to_thread(self._describe_account, request.match_info["signer"]))

    async def _redeem(self, request: web.Request) -> web.StreamResponse:
        asked = await read_json(request, _Redemption)

        def redeem() -> dict[str, Any]:
            with self._ledger.transaction() as db:
                invitations.redeem(db, asked.secret, asked.signer)
            return self._describe_account(asked.signer)

        async with self._account_turn:
            return web.json_response(await asyncio.to_thread(redeem))

    def _describe_account(self, signer: str) -> dict[str, Any]:
        statement = self._ledger.statement(signer)
        account = statement.account
        return {
            "currency": msgspec.to_builtins(self._client.currency),
            "trains": self._trains,
            "samples": account.samples,
            "pending_wei": str(statement.pending),
            "certified_wei": str(statement.certified),
            "saved_wei": str(account.saved),
            "sending_wei": str(statement.sending),
            "paid_wei": str(account.paid),
            "min_payout_wei": str(self._ledger.min_payout),
            "invited": statement.is_invited,
            "banned": account.is_banned,
            "waiting": self._why_idle(signer),
        }

    def _why_idle(self, signer: str) -> str:
        offer = self._offer
        if offer is None:
            return self.tabs.trouble if self.tabs else ""
        # If one of a person's tabs has work, this is the empty string.
        return min((each.idleness for each in offer.pool.browsers_of(signer)), default="")

    async def _socket(self, request: web.Request) -> web.StreamResponse:
        person = await self.tabs.admit(request) if self.tabs else None
        offer = self._offer
        if offer is None or offer.job.job_id != int(request.match_info["job"]):
            raise web.HTTPNotFound(text="The gateway no longer offers this job.")
        size = protocol.result_bytes(offer.job.spec.parameters)
        # A browser never needs to send more than one result, so a larger message is refused before it is buffered.
        limit = max(size, protocol.MAX_HELLO_BYTES) + 1
        # A browser hangs up unless its subprotocol is repeated, which on a host's page is a ticket that is now used up.
        protocols = request.headers.getall(hdrs.SEC_WEBSOCKET_PROTOCOL, [])
        socket = web.WebSocketResponse(timeout=1.0, max_msg_size=limit, compress=False, protocols=protocols)
        # A connection can buffer two assignments and two results, so a large model leaves room for fewer browsers.
        connection = _admit(offer, client_key(request), person, min(MAX_BROWSERS, max(1, BUFFER_BYTES // (4 * size))))
        try:
            await socket.prepare(request)
            try:
                code, reason = await race(self._serve(offer, connection, socket), connection.until_closed())
            except protocol.InvalidMessageError as error:
                code = REJECTED
                reason = str(error)
            except TimeoutError, ConnectionError:
                code = WSCloseCode.TRY_AGAIN_LATER
                reason = "The connection is too slow."
            finally:
                if connection.browser:
                    offer.pool.disconnect(connection.browser)
                for _, deadline in connection.unanswered:
                    deadline.cancel()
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
        async with self._greeting_turn:
            greeting = protocol.read_hello(hello.data, gateway, job_id, nonce)
            tab_key = greeting.address
            # On a host's page, the person answers for the tab. A banned person could otherwise return with a new key.
            account = connection.person.account.lower() if connection.person else tab_key
            if not await asyncio.to_thread(self._ledger.invited, [account]):
                return REJECTED, NOT_INVITED
            if not connection.person:
                await asyncio.to_thread(self._ledger.set_payout, account, greeting.payout or "")
        browser = connection.browser = _browser(account, tab_key, connection)
        pool.connect(browser)
        session = protocol.session_text(gateway, job_id, nonce, tab_key)
        size = offer.job.spec.parameters

        async def read() -> tuple[int, str]:
            while (message := await socket.receive()).type is WSMsgType.BINARY:
                if not connection.unanswered:
                    raise protocol.InvalidMessageError("the result answers no assignment")
                number, deadline = connection.unanswered.popleft()
                deadline.cancel()
                expected = session, tab_key, number, size
                # In a thread, because hashing a gradient of many megabytes would stall every other visitor's request.
                pool.deliver(browser, await asyncio.to_thread(protocol.read_result, message.data, *expected))
            return WSCloseCode.OK, ""

        return await race(read(), _write(connection, socket, self.tabs))


async def _write(connection: _Connection, socket: web.WebSocketResponse, tabs: VolunteerTabs | None) -> tuple[int, str]:
    """Send a connection's assignments, and heartbeats in between.

    An assignment that is answered too late closes the socket.

    If the connection's person may no longer compute, this sends no further samples, and returns a close code and a
    reason.
    """
    give_up = partial(connection.close, WSCloseCode.TRY_AGAIN_LATER, "The connection is too slow.")
    while True:
        try:
            async with asyncio.timeout(HEARTBEAT_SECONDS):
                assignment = await connection.outbox.get()
        except TimeoutError:
            await socket.send_str("")
            continue
        if tabs and connection.person and not tabs.is_still_admitted(connection.person):
            return REJECTED, LINK_ENDED
        message = await asyncio.to_thread(protocol.assignment_message, assignment)
        if assignment.seconds is None:
            allowed = TRIAL_SECONDS + 2 * len(message) / MIN_LINK_SPEED
        else:
            allowed = DEADLINE_SECONDS + DEADLINE_FACTOR * assignment.seconds
        connection.unanswered.append((assignment.number, asyncio.get_running_loop().call_later(allowed, give_up)))
        await socket.send_bytes(message)


def _browser(account: str, tab_key: str, connection: _Connection) -> Browser:
    """Return the handle through which the training thread uses a connection."""
    call = asyncio.get_running_loop().call_soon_threadsafe
    return Browser(
        account,
        send=lambda assignment: call(connection.outbox.put_nowait, assignment),
        reject=lambda reason: call(connection.close, REJECTED, reason),
        tab_key=tab_key,
    )


def _admit(offer: _Offer, subnet: str, person: Person | None, limit: int) -> _Connection:
    """Add a connection. At the limit, the subnet with the most anonymous connections loses its oldest one.

    A connection is anonymous until it has proved an invited key. So strangers cannot displace an invited device.
    """
    if sum(each.subnet == subnet for each in offer.connections) >= (MAX_PER_PERSON if person else MAX_PER_SUBNET):
        raise web.HTTPTooManyRequests(text="Too many devices of this network are computing.")
    staying = [each for each in offer.connections if not each.reason.done()]
    if len(staying) >= limit:
        anonymous = [each for each in staying if each.browser is None]
        crowded = subnet_to_evict(Counter(each.subnet for each in anonymous), subnet)
        if not crowded:
            raise web.HTTPServiceUnavailable(text="The gateway is full.")
        evicted = next(each for each in anonymous if each.subnet == crowded)
        evicted.close(WSCloseCode.TRY_AGAIN_LATER, "The gateway is full.")
    connection = _Connection(subnet, person)
    offer.connections.append(connection)
    return connection

"""A JSON-RPC proxy that injects seeded network and node faults."""

import contextlib
import http.client
import io
import json
import random
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, cast
from urllib.parse import urlsplit

from tests.support.chain import faults
from tests.support.chain.faults import NETWORK_FAULTS, SEND, SLOW_FAULTS, Exchange, Fault, Json, Reply

OUTAGE_SECONDS = 3.0
_SLOW_WEIGHT = 0.25
_KEEP_ALIVE_SECONDS = 4.0
_PARALLEL_REQUESTS = 64


@dataclass
class Plan:
    """Which requests meet which fault.

    Attributes:
        rate: The fraction of requests that meet one of `faults`.
        outage_every: Mean seconds between outages, in which one fault hits every request; 0 for none.
        hosted: Whether the permanent limits of a hosted rollup endpoint apply.
        l1_gas: The gas that such a rollup charges for a transaction's data.
        rule: Answers the requests that meet no fault.
        on_send: Called before and after each transaction is handled.
    """

    seed: int = 0
    rate: float = 0.0
    faults: Mapping[str, Fault] = field(default_factory=NETWORK_FAULTS.copy)
    outage_every: float = 0.0
    hosted: bool = False
    l1_gas: int = 0
    rule: Fault = field(default_factory=lambda: faults.forward)
    on_send: Callable[[str], None] = lambda _moment: None

    def __post_init__(self) -> None:
        self.random = random.Random(self.seed)
        self._started = time.monotonic()

    def next(self) -> str | None:
        """Return the fault for the next request, if any."""
        names = list(self.faults)
        if self.outage_every:
            period, second = divmod(time.monotonic() - self._started, self.outage_every)
            schedule = random.Random(f"{self.seed}/{period}")
            start = schedule.uniform(0, self.outage_every - OUTAGE_SECONDS)
            if start <= second < start + OUTAGE_SECONDS:
                return schedule.choice(names)
        if self.random.random() >= self.rate:
            return None
        return self.random.choices(names, [_SLOW_WEIGHT if name in SLOW_FAULTS else 1 for name in names])[0]


class FaultProxy:
    """A context manager that serves on a free port of `host`. `plan` may be changed at any time.

    Attributes:
        seen: How often each fault was injected.
        requests: The number of requests by method.
    """

    def __init__(self, url: str, plan: Plan, host: str = "127.0.0.1") -> None:
        self.plan = plan
        self.seen: Counter[str] = Counter()
        self.requests: Counter[str] = Counter()
        self._target = urlsplit(url)
        self._cache: dict[str, Json] = {}
        self._local = threading.local()
        self._lock = threading.Lock()
        self._slots = threading.Semaphore(_PARALLEL_REQUESTS)
        self._server = _Server((host, 0), _Handler)
        self._server.reply = self._reply
        self._thread = threading.Thread(target=self._server.serve_forever, args=(0.05,), daemon=True)

    @property
    def url(self) -> str:
        host, port = self._server.server_address[:2]
        return f"http://{host!s}:{port}"

    def __enter__(self) -> FaultProxy:
        self._thread.start()
        return self

    def __exit__(self, *error: object) -> None:
        self._server.shutdown()
        self._server.server_close()
        self._thread.join()

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """Let no request reach the chain within the context."""
        with contextlib.ExitStack() as slots:
            for _ in range(_PARALLEL_REQUESTS):
                slots.enter_context(self._slots)
            yield

    def _reply(self, request: Json) -> Reply:
        plan = self.plan
        exchange = Exchange(request["method"], request["params"], self._ask, plan.random, self._cache)
        limited = faults.hosted_limits(exchange, plan.l1_gas) if plan.hosted else None
        with self._lock:
            self.requests[exchange.method] += 1
            name = "limit" if limited else plan.next()
            if name:
                self.seen[name] += 1
        if limited:
            return limited
        if exchange.method == SEND:
            plan.on_send("before")
        reply = plan.faults[name](exchange) if name else plan.rule(exchange)
        if exchange.method == SEND:
            plan.on_send("after")
        return reply

    def _ask(self, method: str, *params: Any) -> Json:
        body = json.dumps({"jsonrpc": "2.0", "id": 1, "method": method, "params": params})
        if not hasattr(self._local, "connection"):
            self._local.connection = http.client.HTTPConnection(self._target.netloc, timeout=20)
        connection = self._local.connection
        if time.monotonic() - getattr(self._local, "used_at", 0) > _KEEP_ALIVE_SECONDS:
            connection.close()  # before the chain does; the next request reopens it
        with self._slots:
            connection.request("POST", "/", body.encode(), {"Content-Type": "application/json"})
            answer: Json = json.load(connection.getresponse())
        self._local.used_at = time.monotonic()
        del answer["id"]
        return faults.with_l1_gas(method, answer, self.plan.l1_gas)


class _Server(ThreadingHTTPServer):
    request_queue_size = 128
    reply: Callable[[Json], Reply]


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def handle(self) -> None:
        with contextlib.suppress(OSError, json.JSONDecodeError):  # clients give up, and tests kill or disconnect them
            if cast(io.BufferedReader, self.rfile).peek(1).startswith(b"P"):  # not a TLS handshake
                super().handle()

    def do_POST(self) -> None:
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        reply = cast(_Server, self.server).reply(request)
        body = reply.body
        if body is None:
            self.close_connection = True
            return
        if isinstance(body, dict):
            body = json.dumps({"jsonrpc": "2.0", "id": request["id"], **body}).encode()
        self.send_response_only(reply.status)
        for name, value in {"Content-Length": str(len(body)), **reply.headers}.items():
            self.send_header(name, value.format(host=self.headers["Host"]))
        self.end_headers()
        if not reply.seconds_per_byte:
            self.wfile.write(body)
            return
        for byte in body:
            self.wfile.write(bytes([byte]))
            time.sleep(reply.seconds_per_byte)

    def log_message(self, *_arguments: Any) -> None:
        """Suppress the access log."""

"""The gateway's engine.js in a Web Worker of a real browser, with the gateway's own headers.

Playwright cannot drive an ordinary Firefox. The page therefore asks this process for commands: each request carries the
answer to the previous one.
"""

import contextlib
import enum
import json
import mimetypes
import queue
import shutil
import subprocess
import tempfile
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import msgspec
import psutil

from hydra_node.compute.engine.manifest import MicroBatch
from hydra_node.compute.optim.optimizers import Vector
from hydra_node.gateway.compute.download import Download
from hydra_node.gateway.protocol import encode_micro_batch
from hydra_node.gateway.server import HEADERS, STATIC

START_SECONDS = 90
ANSWER_SECONDS = 600
INSECURE_HOST = "gateway.test"  # like an address on a LAN, whereas browsers trust 127.0.0.1 as they trust HTTPS
PAGE = b"""
const worker = new Worker("/worker.js", { type: "module" });
const answered = () => new Promise((resolve) => {
  worker.onmessage = ({ data }) => resolve(data);
  worker.onerror = (event) => resolve({ error: `the worker failed: ${event.message}` });
});
while (true) {
  const body = JSON.stringify(await answered());
  const command = await (await fetch("/next", { method: "POST", body })).json();
  if (command[0] === "visit") {
    worker.terminate();
    location.replace(command[1]);
    break;
  }
  worker.postMessage(command);
}
"""
WORKER = b"""
import { loadEngine } from "/static/engine.js";
import { sha256 } from "/static/vendor/viem.js";
const read = async (url) => (await fetch(url, { cache: "no-store" })).arrayBuffer();
let engine, inputs, results;
const calls = {
  async load(summary, storage, cores) {
    if (!storage) indexedDB.open = () => { throw new DOMException("refused", "SecurityError"); };
    Object.defineProperty(navigator, "hardwareConcurrency", { value: cores });
    const progress = [];
    engine = await loadEngine(summary, "/files/", (...bytes) => progress.push(bytes));
    return progress;
  },
  async prepare() { inputs = [new Float32Array(await read("/parameters")), new Uint8Array(await read("/batch"))]; },
  async run(length) { results = await Promise.all(Array.from({ length }, () => engine.gradient(...inputs))); },
  digests: () => results.map((result) => sha256(new Uint8Array(result.buffer))),
  threads: () => engine.threads,
};
onmessage = async ({ data: [name, ...values] }) => {
  try {
    postMessage({ value: await calls[name](...values) });
  } catch (error) {
    postMessage({ error: `${error}`, retryable: error.retryable });
  }
};
postMessage({});
"""
CHROMIUM_FLAGS = [
    *("--no-sandbox", "--disable-gpu", "--disable-background-networking", "--no-proxy-server", "--no-first-run"),
    *("--disable-dev-shm-usage", "--disable-extensions", "--disable-component-update", "--password-store=basic"),
    f"--host-resolver-rules=MAP {INSECURE_HOST} 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
]
FIREFOX_PREFERENCES = {
    "network.dns.forceResolve": "127.0.0.1",  # for every name, so that Firefox's own services reach nothing
    "network.proxy.type": 0,
    "network.http.response.timeout": 0,  # the next command may be long in coming
    "dom.security.https_first": False,
}


class Brand(enum.Enum):
    """A browser, with the names of its executable. The first is also its package on Debian."""

    CHROMIUM = ("chromium", "chromium-browser", "google-chrome")
    FIREFOX = ("firefox-esr", "firefox")

    @property
    def executable(self) -> str | None:
        """Its path, if it is installed."""
        return next(filter(None, map(shutil.which, self.value)), None)

    @property
    def absence(self) -> str:
        """What to say if it is not."""
        return f"{self.name.title()} is not installed; on Debian: sudo apt-get install -y {self.value[0]}"


class PageError(Exception):
    """The engine has thrown an error, which may be `retryable`."""

    def __init__(self, message: str, retryable: bool) -> None:
        super().__init__(message)
        self.retryable = retryable


class _Server(ThreadingHTTPServer):
    def __init__(self, served: dict[str, Any]) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.served = served
        self.downloads: list[str] = []
        self.commands = queue.SimpleQueue[bytes | None]()
        self.answers = queue.SimpleQueue[dict[str, Any]]()


class _Handler(BaseHTTPRequestHandler):
    server: _Server

    def do_GET(self) -> None:
        if self.path.startswith("/files/"):
            self.server.downloads.append(self.path.removeprefix("/files/"))
        if self.path in self.server.served:
            self._respond(self.server.served[self.path])
        else:
            self.send_error(404)

    def do_POST(self) -> None:
        self.server.answers.put(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
        self._respond(self.server.commands.get())

    def _respond(self, body: bytes | None) -> None:
        if body is None:
            return
        self.send_response(200)
        self.send_header("Content-Type", mimetypes.guess_type(self.path)[0] or "text/html")
        self.send_header("Content-Length", str(len(body)))
        for name, value in HEADERS.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        pass


class BrowserEngine:
    """Drives the worker.

    Attributes:
        served: The response for each path. None drops the connection.
        downloads: The model files that were requested since the last `load` began.
    """

    def __init__(self, server: _Server, browser: psutil.Process) -> None:
        self.served = server.served
        self.downloads = server.downloads
        self._server = server
        self._browser = browser

    def processes(self) -> list[psutil.Process]:
        """Return all of the browser's processes."""
        return [self._browser, *self._browser.children(recursive=True)]

    def call(self, *command: object) -> Any:
        """Call one of the worker's `calls`. Raises PageError."""
        self._server.commands.put(json.dumps(command).encode())
        return self.answer(ANSWER_SECONDS)

    def answer(self, seconds: float) -> Any:
        """Wait for the page's next message. Raises PageError or TimeoutError."""
        try:
            answer = self._server.answers.get(timeout=seconds)
        except queue.Empty:
            raise TimeoutError(f"the browser has not answered in {seconds} s") from None
        if "error" in answer:
            raise PageError(answer["error"], answer.get("retryable", False))
        return answer.get("value")

    def load(self, download: Download, *, storage: bool = True, secure: bool = True, cores: int = 2) -> list[list[int]]:
        """Load a program in a new page, and return the progress reports.

        Args:
            download: The program.
            storage: Whether IndexedDB works.
            secure: Whether the page has the rights of one on HTTPS.
            cores: How many the browser claims to have.
        """
        host = "127.0.0.1" if secure else INSECURE_HOST
        self.call("visit", f"http://{host}:{self._server.server_port}/")
        self.downloads.clear()
        for path in [path for path in self.served if path.startswith("/files/")]:
            del self.served[path]
        self.served.update({f"/files/{name}": part for name, part in download.parts.items()})
        return list(self.call("load", msgspec.to_builtins(download.summary), storage, cores))

    def prepare(self, parameters: Vector, batch: MicroBatch) -> None:
        """Send the inputs of a gradient. `call("run", n)` then asks for it n times at once."""
        self.served.update({"/parameters": parameters.tobytes(), "/batch": encode_micro_batch(batch)})
        self.call("prepare")

    def digest(self, parameters: Vector, batch: MicroBatch) -> str:
        """Compute a micro-batch's gradient, and return its `protocol.result_digest`."""
        self.prepare(parameters, batch)
        self.call("run", 1)
        return str(self.call("digests")[0])


@contextlib.contextmanager
def browser_engine(brand: Brand) -> Iterator[BrowserEngine]:
    """Start a web server, and a browser with a new profile."""
    served = {"/": b'<!doctype html><script type="module" src="/page.js"></script>'}
    served |= {"/page.js": PAGE, "/worker.js": WORKER}
    for path in STATIC.rglob("*.*"):
        served[f"/static/{path.relative_to(STATIC).as_posix()}"] = path.read_bytes()

    with contextlib.ExitStack() as stack:
        server = stack.enter_context(_Server(served))
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        stack.callback(thread.join)
        stack.callback(server.shutdown)
        stack.callback(server.commands.put, None)  # ends the request that waits for a command

        profile = Path(stack.enter_context(tempfile.TemporaryDirectory(ignore_cleanup_errors=True)))
        command = [*_command(brand, profile), f"http://127.0.0.1:{server.server_port}/"]
        browser = stack.enter_context(subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL))
        engine = BrowserEngine(server, psutil.Process(browser.pid))
        stack.callback(_kill, engine)
        engine.answer(START_SECONDS)
        yield engine


def _command(brand: Brand, profile: Path) -> list[str]:
    executable = brand.executable
    if executable is None:
        raise FileNotFoundError(brand.absence)
    if brand is Brand.CHROMIUM:
        return [executable, "--headless", f"--user-data-dir={profile}", *CHROMIUM_FLAGS]
    lines = [f'user_pref("{name}", {json.dumps(value)});\n' for name, value in FIREFOX_PREFERENCES.items()]
    (profile / "user.js").write_text("".join(lines), encoding="utf-8")
    return [executable, "--headless", "--no-remote", "--profile", str(profile)]


def _kill(engine: BrowserEngine) -> None:
    for process in engine.processes():
        with contextlib.suppress(psutil.NoSuchProcess):
            process.kill()

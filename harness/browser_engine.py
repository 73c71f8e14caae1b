"""The gateway's engine.js in a Web Worker of real Chromium, on an insecure origin like that of a LAN."""

import contextlib
import mimetypes
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import msgspec
from playwright.sync_api import Page, sync_playwright

from hydra_node.compute.engine.layout import MicroBatch
from hydra_node.compute.optim.optimizers import Vector
from hydra_node.web.gateway.download import Download
from hydra_node.web.gateway.protocol import encode_micro_batch
from hydra_node.web.gateway.server import STATIC

POLICY = "default-src 'self'; script-src 'self' 'wasm-unsafe-eval'"
WORKER = b"""
import { loadEngine } from "/static/engine.js";
import { sha256 } from "/static/vendor/viem.js";
const read = async (url) => (await fetch(url, { cache: "no-store" })).arrayBuffer();
const memories = [];
const { instantiate } = WebAssembly;
WebAssembly.instantiate = async (...values) => {
  const made = await instantiate(...values);
  memories.push(made.instance.exports.memory);
  return made;
};
let engine, inputs, result;
const calls = {
  async load(summary, storage) {
    if (!storage) indexedDB.open = () => { throw new DOMException("refused", "SecurityError"); };
    const progress = [];
    engine = await loadEngine(summary, "/files/", (bytes) => progress.push(bytes));
    return progress;
  },
  async prepare() { inputs = [new Float32Array(await read("/parameters")), new Uint8Array(await read("/batch"))]; },
  async run(times) { while (times--) result = await engine.gradient(...inputs); },
  digest: () => sha256(new Uint8Array(result.buffer)),
  memory: () => memories.reduce((sum, each) => sum + each.buffer.byteLength, 0),
};
onmessage = async ({ data: [name, ...values] }) => {
  try { postMessage({ value: await calls[name](...values) }); } catch (error) { postMessage({ error: `${error}` }); }
};
"""
CALL = """(message) => new Promise((resolve, reject) => {
  window.worker ??= new Worker("/worker.js", { type: "module" });
  worker.onmessage = ({ data }) => (data.error ? reject(new Error(data.error)) : resolve(data.value));
  worker.onerror = (event) => reject(new Error(event.message));
  worker.postMessage(message);
})"""


class BrowserEngine:
    """Drives the worker. `served` maps paths to responses, and `downloads` lists the model files requested."""

    def __init__(self, page: Page, served: dict[str, Any], downloads: list[str]) -> None:
        self.page = page
        self.served = served
        self.downloads = downloads

    def call(self, *message: object) -> Any:
        return self.page.evaluate(CALL, list(message))

    def load(self, download: Download, *, storage: bool = True) -> list[int]:
        """Load a program in a new worker, and return the progress reports."""
        self.page.reload()
        self.downloads.clear()
        for path in [path for path in self.served if path.startswith("/files/")]:
            del self.served[path]
        self.served.update({f"/files/{name}": part for name, part in download.parts.items()})
        return list(self.call("load", msgspec.to_builtins(download.summary), storage))

    def prepare(self, parameters: Vector, batch: MicroBatch) -> None:
        """Send the inputs of a gradient. `call("run", n)` then computes it n times."""
        self.served.update({"/parameters": parameters.tobytes(), "/batch": encode_micro_batch(batch)})
        self.call("prepare")

    def digest(self, parameters: Vector, batch: MicroBatch) -> str:
        """Compute a micro-batch's gradient, and return its `protocol.result_digest`."""
        self.prepare(parameters, batch)
        self.call("run", 1)
        return str(self.call("digest"))


@contextlib.contextmanager
def browser_engine(chromium: str) -> Iterator[BrowserEngine]:
    """Start a web server and the Chromium at the given path."""
    served: dict[str, Any] = {"/": b"<!doctype html>", "/worker.js": WORKER}
    for path in STATIC.rglob("*.*"):
        served[f"/static/{path.relative_to(STATIC).as_posix()}"] = path.read_bytes()
    downloads: list[str] = []

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            if self.path.startswith("/files/"):
                downloads.append(self.path.removeprefix("/files/"))
            self.send_response(200 if self.path in served else 404)
            self.send_header("Content-Type", mimetypes.guess_type(self.path)[0] or "text/html")
            self.send_header("Content-Security-Policy", POLICY)
            self.end_headers()
            self.wfile.write(served.get(self.path, b""))

        def log_message(self, *_: object) -> None:
            pass

    flags = ["--no-sandbox", "--disable-gpu", "--disable-background-networking", "--no-proxy-server"]
    flags.append("--host-resolver-rules=MAP gateway.test 127.0.0.1")
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server, sync_playwright() as playwright:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        try:
            with playwright.chromium.launch(executable_path=chromium, args=flags) as browser:
                page = browser.new_page()
                page.goto(f"http://gateway.test:{server.server_port}/")
                yield BrowserEngine(page, served, downloads)
        finally:
            server.shutdown()
            thread.join()

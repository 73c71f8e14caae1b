"""The gateway's engine.js in a Web Worker of real Chromium, on an insecure origin like that of a LAN."""

import base64
import contextlib
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import numpy as np
from playwright.sync_api import sync_playwright

from hydra_node import gateway
from hydra_node.gateway.graph import GradientGraph
from hydra_node.training.engine.compute import Gradient

STATIC = Path(gateway.__file__).parent / "static"
POLICY = "default-src 'self'; script-src 'self' 'wasm-unsafe-eval'"
WORKER = b"""
import { loadEngine } from "/static/engine.js";
const read = async (url) => (await fetch(url)).arrayBuffer();
const memories = [];
WebAssembly.Memory = class extends WebAssembly.Memory {
  constructor(options) { super(options); memories.push(this); }
};
let engine, inputs, result;
const calls = {
  async load(manifest, storage) {
    if (!storage) indexedDB.open = () => { throw new DOMException("refused", "SecurityError"); };
    const progress = [];
    engine = await loadEngine(manifest, "/files/", (bytes) => progress.push(bytes));
    return progress;
  },
  async prepare() { inputs = [new Float32Array(await read("/parameters")), new Uint8Array(await read("/batch"))]; },
  async run(times) { while (times--) result = await engine.gradient(...inputs); },
  result: () => [new FileReaderSync().readAsDataURL(new Blob([result.gradient])).split(",")[1], result.loss],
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

    def __init__(self, page, served: dict[str, bytes], downloads: list[str]) -> None:
        self.page, self.served, self.downloads = page, served, downloads

    def call(self, *message):
        return self.page.evaluate(CALL, list(message))

    def load(self, graph: GradientGraph, *, storage: bool = True) -> list[int]:
        """Load a graph in a new worker, and return the progress reports."""
        self.graph = graph
        self.page.reload()
        self.downloads.clear()
        self.served.update({f"/files/{name}": path.read_bytes() for name, path in graph.files.items()})
        return self.call("load", graph.manifest, storage)

    def gradient(self, parameters, samples) -> Gradient:
        """Compute a gradient. `call("run", n)` then repeats it n times."""
        self.served.update({"/parameters": parameters.tobytes(), "/batch": self.graph.encode(samples)})
        self.call("prepare")
        self.call("run", 1)
        vector, loss = self.call("result")
        return Gradient(np.frombuffer(base64.b64decode(vector), np.float32), loss)


@contextlib.contextmanager
def browser_engine(chromium: str) -> Iterator[BrowserEngine]:
    """Start a web server and the Chromium at the given path."""
    served = {"/": b"<!doctype html>", "/worker.js": WORKER}
    served |= {f"/static/{name}": (STATIC / name).read_bytes() for name in ("engine.js", "vendor/ort.js")}
    downloads: list[str] = []

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            if self.path.startswith("/files/"):
                downloads.append(self.path.removeprefix("/files/"))
            self.send_response(200 if self.path in served else 404)
            self.send_header("Content-Type", "text/javascript" if self.path.endswith(".js") else "text/html")
            self.send_header("Content-Security-Policy", POLICY)
            self.end_headers()
            self.wfile.write(served.get(self.path, b""))

        def log_message(self, *_) -> None:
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

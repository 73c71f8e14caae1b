"""Every executor gives the reference's bits on any valid graph, or a sponsor could get an honest trainer slashed."""

import base64
import json

import pytest
from blake3 import blake3

from harness.browser_engine import browser_engine
from hydra_node.compute.exact.execution import REFERENCE, executor
from hydra_node.compute.exact.fused import executor as fused
from hydra_node.compute.exact.graph import Operator
from hydra_node.compute.exact.weights import widen
from tests.support.browser import require_browser
from tests.support.exact.random_graphs import random_graph
from tests.support.seeds import SEED

pytestmark = pytest.mark.slow
GRAPHS = 1000
SEEDS = range(SEED * GRAPHS, (SEED + 1) * GRAPHS)
RUN_IN_BROWSER = """async (text) => {
  const { ARRAYS, Interpreter } = await import("/static/exact/interpreter.js");
  const { selfTest } = await import("/static/exact/self_test.js");
  window.wasm ??= await (await fetch("/static/vendor/matmul.wasm")).arrayBuffer();
  const vector = JSON.parse(text);
  const frozen = new Map();
  for (const [name, dtype] of Object.entries(vector.frozen)) {
    const bytes = Uint8Array.from(atob(vector.inputs[name]), (character) => character.charCodeAt(0));
    frozen.set(name, new ARRAYS[dtype](bytes.buffer));
  }
  selfTest(await Interpreter.create(window.wasm, frozen), [vector]);
}"""


def digests(seed, device, threads=1):
    graph, changing, frozen = random_graph(seed)
    outputs = executor(frozen, device, threads, cache_weights=seed % 2 == 0).run(graph, changing)
    return {name: blake3(output.tobytes()).hexdigest() for name, output in outputs.items()}


@pytest.fixture(scope="module")
def expected():
    return {seed: digests(seed, REFERENCE) for seed in SEEDS}


def test_the_graphs_use_every_operator():
    assert {node.operator for seed in SEEDS[:100] for node in random_graph(seed)[0].nodes} == set(Operator)


@pytest.mark.parametrize("threads", [1, 2])
def test_the_fused_kernels_agree(expected, monkeypatch, threads):
    monkeypatch.setattr(fused, "OPERATIONS_PER_THREAD", 1)  # or such small graphs would use one thread
    assert [seed for seed in SEEDS if digests(seed, "cpu", threads) != expected[seed]] == []


def test_the_browser_agrees(expected):
    with browser_engine(require_browser()) as engine:
        for seed in SEEDS:
            graph, changing, frozen = random_graph(seed)
            frozen = {name: widen(weight) for name, weight in frozen.items()}
            vector = {
                "name": f"random_graph({seed})",
                "graph": json.loads(graph.to_bytes()),
                "inputs": {name: base64.b64encode(array).decode() for name, array in (changing | frozen).items()},
                "frozen": {name: array.dtype.name for name, array in frozen.items()},
                "digests": expected[seed],
            }
            engine.page.evaluate(RUN_IN_BROWSER, json.dumps(vector))

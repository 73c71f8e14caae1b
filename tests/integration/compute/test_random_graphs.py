"""Every executor gives the reference's bits on any valid graph, or a sponsor could get an honest trainer slashed."""

import pytest
from blake3 import blake3

from harness.browser_engine import Brand, browser_engine
from hydra_node.compute.exact.backends import executor
from hydra_node.compute.exact.execution import REFERENCE
from hydra_node.compute.exact.fused import executor as fused
from hydra_node.compute.exact.fused import planner
from hydra_node.compute.exact.graph import Operator
from hydra_node.gateway.compute.download import SelfTestCase, prepare_download
from tests.support import browser_job
from tests.support.browser import require_browser
from tests.support.exact.random_graphs import random_graph
from tests.support.seeds import SEED

pytestmark = pytest.mark.slow
GRAPHS = 1000
SEEDS = range(SEED * GRAPHS, (SEED + 1) * GRAPHS)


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


@pytest.mark.timeout(900)
def test_compiled_chains_agree(expected, monkeypatch):
    monkeypatch.setattr(planner, "_MIN_COMPILED_WORK", 0)
    assert [seed for seed in SEEDS[: GRAPHS // 4] if digests(seed, "cpu") != expected[seed]] == []


@pytest.fixture(scope="module")
def download(expected):
    """A job that has the graphs as its self-test. Each runs in the memory that the previous ones have left behind."""

    def check(seed: int) -> SelfTestCase:
        graph, inputs, frozen = random_graph(seed)
        return SelfTestCase(f"seed {seed}", graph, inputs, frozen, expected[seed], cache_weights=seed % 2 == 0)

    return prepare_download(browser_job.program(), map(check, SEEDS))


@pytest.mark.timeout(900)
@pytest.mark.parametrize("brand", Brand)
def test_browsers_agree(download, brand):
    require_browser(brand)
    with browser_engine(brand) as engine:
        for threads in (1, 2):
            engine.load(download, cores=threads)
            assert engine.call("threads") == threads

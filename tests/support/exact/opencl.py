"""OpenCL for tests. As a program, it runs the self-test, all products and some random graphs on the first device:

python -m tests.support.exact.opencl [SEED...]
"""

import sys

import pytest

from hydra_node.compute.exact import self_test
from hydra_node.compute.exact.backends import executor
from hydra_node.compute.exact.gpu import cards, products
from hydra_node.compute.exact.gpu.compiler import compiler_for
from tests.support.exact.random_graphs import random_graph

DEVICE = "opencl:0"


def require_opencl():
    pytest.importorskip("pyopencl", reason="OpenCL needs the extra gpu")
    if not cards.cards_of("opencl"):
        pytest.skip("no OpenCL driver is installed; on Debian, pocl-opencl-icd is one for the CPU")


def differing_outputs(seed):
    """Return the outputs of a random graph in which the device differs from the CPU."""
    graph, changing, frozen = random_graph(seed)
    expected = executor(frozen).run(graph, changing)
    computed = executor(frozen, DEVICE).run(graph, changing)
    return [name for name in expected if computed[name].tobytes() != expected[name].tobytes()]


if __name__ == "__main__":
    self_test.check(DEVICE)
    compiler = compiler_for(DEVICE)
    compiler.prepare(products.kernels_for(compiler.runtime.target))
    for seed in sys.argv[1:]:
        assert not differing_outputs(int(seed)), seed
    print(cards.find(DEVICE).description)

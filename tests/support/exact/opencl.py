"""OpenCL for tests. As a program, it runs the self-test and some random graphs on the first device:

python -m tests.support.exact.opencl [SEED...]
"""

import sys
from dataclasses import replace
from unittest import mock

import pytest

from hydra_node.compute.exact import self_test
from hydra_node.compute.exact.backends import executor
from tests.support.exact.random_graphs import random_graph

DEVICE = "opencl:0"


def require_opencl():
    pytest.importorskip("pyopencl", reason="OpenCL needs the extra gpu")
    from hydra_node.compute.exact.opencl import drivers

    if not drivers.devices():
        pytest.skip("no OpenCL driver is installed; on Debian, pocl-opencl-icd is one for the CPU")


def limited(**limits):
    """Return a context in which the device reports other limits."""
    from hydra_node.compute.exact.opencl import drivers

    return mock.patch.object(drivers, "devices", return_value={DEVICE: replace(drivers.find(DEVICE), **limits)})


def differing_outputs(seed):
    """Return the outputs of a random graph in which the device differs from the CPU."""
    graph, changing, frozen = random_graph(seed)
    expected = executor(frozen).run(graph, changing)
    computed = executor(frozen, DEVICE).run(graph, changing)
    return [name for name in expected if computed[name].tobytes() != expected[name].tobytes()]


if __name__ == "__main__":
    from hydra_node.compute.exact.opencl import drivers

    self_test.check(DEVICE)
    for seed in sys.argv[1:]:
        assert not differing_outputs(int(seed)), seed
    print(drivers.find(DEVICE).description)

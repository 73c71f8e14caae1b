"""What browsers download is up to date, compact and bounded. tests/browser/gateway/test_engine.py runs it."""

import numpy as np
import pytest

from hydra_node.compute.engine import profiler
from hydra_node.compute.exact.graph import DType, Graph, Node, Operator, View
from hydra_node.compute.exact.weights import Encoding, encode
from hydra_node.errors import UnsupportedModelError
from hydra_node.gateway.compute.download import prepare_download
from hydra_node.gateway.compute.image import MemoryImage
from scripts import webassembly
from tests.support import browser_job


def test_the_webassembly_machine_is_built_from_the_current_source():
    stale = [path.name for path in webassembly.MODULES if not path.read_bytes().endswith(webassembly.stamp())]
    assert not stale, "run `python -m scripts.webassembly`, or `make generate`"


@pytest.mark.parametrize("encoding", Encoding)
def test_graphs_share_one_copy_of_a_weight_in_its_own_encoding(encoding):
    shape = (512, 512)
    weight = encode(np.ones(shape, np.float32), encoding)

    def lookup(rows):
        table = Node(Operator.INPUT, DType.FLOAT, shape, name="table")
        index = Node(Operator.RANGE, DType.INT, (rows,))
        found = Node(
            Operator.GATHER, DType.FLOAT, (rows, 512), (View(0, shape, (512, 1), 0), View(1, (rows,), (1,), 0))
        )
        return Graph.checked([table, index, found], {"first": View(2, (), (), 0)})

    image = MemoryImage()
    total = image.reserve(4).address
    image.add_graphs([lookup(1), lookup(2)], {"table": weight}, {}, {"first": total}, cache_weights=False)
    sent = sum(len(data) for _, data in (*image.large_weights, *image.bundles))
    assert weight.nbytes < sent < image.size - total < 1.1 * weight.nbytes


def test_a_job_that_fits_no_browser_is_refused(monkeypatch):
    program = browser_job.program()
    too_little = profiler.plan_tab(program).nbytes - 1
    monkeypatch.setattr(profiler, "PHONE_TAB_BYTES", too_little)
    monkeypatch.setattr(profiler, "MAX_TAB_BYTES", too_little)
    with pytest.raises(UnsupportedModelError, match="a browser would need"):
        prepare_download(program)

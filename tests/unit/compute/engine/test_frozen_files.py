"""The temporary file from which frozen weights are mapped."""

import errno

import numpy as np
import pytest

from hydra_node.compute.engine.program import describe_frozen, map_frozen
from hydra_node.errors import HydraError


def test_a_full_disk_is_explained_and_is_no_fault_of_the_job():
    def contents():
        yield bytes(32)
        raise OSError(errno.ENOSPC, "No space left on device")

    entries = describe_frozen({"state/weight": np.zeros(16, np.float32)}, {})
    with pytest.raises(OSError, match=r"no room for .* frozen weights \(TMPDIR") as raised:
        map_frozen(entries, contents())
    # A sandbox hands a HydraError on as a finding, and reports any other as "could not check".
    assert raised.value.errno == errno.ENOSPC and not isinstance(raised.value, HydraError)

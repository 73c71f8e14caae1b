"""Test parameters for the local chains: the gate uses the embedded one, the long suites add the others."""

import pytest

from hydra_node.devnet.chains import PROGRAMS

BACKENDS = [pytest.param(kind, marks=() if kind == "embedded" else pytest.mark.slow) for kind in PROGRAMS]

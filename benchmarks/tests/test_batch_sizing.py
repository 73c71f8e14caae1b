"""What the packaged batch policy achieves on seeds that it has not seen."""

import numpy as np
import pytest

from benchmarks.batch_sizing import Size, run
from harness.virtual_cluster import SCENARIOS
from hydra_node.batching.arrays import FloatArray
from hydra_node.batching.learned import pretrained_weights
from hydra_node.batching.water_filling import GlobalBatch


@pytest.mark.slow
def test_the_network_shortens_disturbed_steps_and_keeps_the_stated_limits() -> None:
    learned, ablated, plain = (
        run(contender, SCENARIOS, range(20), Size(8, GlobalBatch(512)), pretrained_weights())
        for contender in ("rl", "no_network", "waterfill")
    )

    def disturbed(ratios: dict[str, FloatArray]) -> float:
        return float(np.cbrt(np.prod([ratios[name].mean() for name in ("periodic", "jitter", "mix")])))

    assert disturbed(learned) <= 1.52
    assert disturbed(ablated) >= 1.03 * disturbed(learned)
    assert learned["static"].mean() <= 1.13
    # docs/explanation/batching.md states both limits.
    limits = dict.fromkeys(SCENARIOS, 1.02) | {"memory_cliff": 1.03}
    assert [name for name, limit in limits.items() if (learned[name] / plain[name]).mean() > limit] == []

"""Linear classifiers on frozen features."""

import numpy as np
import pytest

from hydra_node.models.huggingface.linear_probe import distill, fit_probe


def clusters(labels: np.ndarray, spread: float = 0.2) -> np.ndarray:
    return np.eye(8)[labels] + np.random.default_rng(len(labels)).normal(0, spread, (len(labels), 8))


@pytest.mark.parametrize(("present", "classes"), [([0, 1], 2), ([0, 2, 4], 6), ([1], 2)])
def test_a_probe_scores_every_class_even_if_its_samples_lack_some(present: list[int], classes: int) -> None:
    train, test = np.resize(present, 60), np.resize(present, 90)
    probe = fit_probe(100 + clusters(train), train, classes)
    logits = probe.layer.logits(100 + clusters(test))
    assert logits.shape == (90, classes) and np.isfinite(logits).all()
    assert np.mean(logits.argmax(axis=1) == test) > 0.95


def test_an_output_layer_does_not_amplify_differences_that_rounding_would_erase() -> None:
    logits = clusters(np.arange(200) % 8)
    features = 1 + 1e-4 * logits
    layer = distill(features, logits, has_bias=True)
    assert np.abs(layer.logits(features + 2**-11) - layer.logits(features)).max() < 0.01

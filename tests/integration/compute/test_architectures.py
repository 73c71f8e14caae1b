"""Stock models train correctly, and to one digest on every instruction set, thread count and implementation."""

import json
import os
import platform
import subprocess
import sys

import pytest
import torch

from hydra_node.compute.exact.execution import REFERENCE
from tests.support.exact import architectures
from tests.support.exact.architectures import ARCHITECTURES, PRETRAINED, RELATIVES
from tests.support.exact.comparison import distance, exact_gradient, torch_gradient
from tests.support.hub import require_model
from tests.support.paths import ROOT

ARM_PYTHON = ROOT / "build" / "arm" / "python"


def digests(steps, names=(), *, device="cpu", threads=1, python=sys.executable, **environment):
    command = [python, "-m", architectures.__name__, str(steps), device, str(threads), *names]
    return json.loads(subprocess.check_output(command, cwd=ROOT, env=os.environ | environment))


@pytest.mark.slow
@pytest.mark.parametrize("name", ARCHITECTURES | RELATIVES)
def test_the_gradient_is_close_to_torchs(name):
    model, loss, batch = architectures.build(name)
    exact_gradient(model, loss, batch(0))  # both implementations agree with dropout too
    model.eval()
    value, gradient = exact_gradient(model, loss, batch(0))
    true_value, true_gradient = torch_gradient(model, loss, batch(0), torch.float32)
    assert value == pytest.approx(true_value, rel=1e-3)
    # Rounding moves a few inputs of a ReLU across zero, and in so small a network each of them matters.
    has_relu = name in ("resnet", "mobilenet_v2")
    assert distance(gradient, true_gradient) < (0.03 if has_relu else 0.01)


@pytest.mark.slow
@pytest.mark.parametrize("name", RELATIVES)
def test_the_comparison_with_torch_accepts_it_with_dropout(name):
    architectures.train(architectures.build(name), steps=2)


@pytest.mark.slow
def test_100_steps_give_one_digest(tmp_path):
    expected = digests(100)
    assert len(set(expected.values())) == len(ARCHITECTURES)
    baseline = {"NUMBA_CPU_NAME": "generic", "NUMBA_CACHE_DIR": str(tmp_path), "ATEN_CPU_CAPABILITY": "default"}
    assert digests(100, threads=3, **baseline) == expected


@pytest.mark.slow
@pytest.mark.parametrize("instructions", ["default", "avx2"])
def test_100_steps_of_the_reference_give_that_digest_too(instructions):
    if instructions == "avx2" and platform.machine() != "x86_64":
        pytest.skip("this is not an x86 processor")
    assert digests(100, device=REFERENCE, ATEN_CPU_CAPABILITY=instructions) == digests(100)


@pytest.mark.stress
@pytest.mark.timeout(7200)
@pytest.mark.parametrize(("steps", "names"), [(100, ARCHITECTURES), (2, PRETRAINED)], ids=["small", "pretrained"])
def test_arm_gives_that_digest_too(steps, names):
    if not ARM_PYTHON.exists():
        pytest.skip("there is no Python for ARM; run: make test-arm")
    for name in PRETRAINED.keys() & names:
        require_model(name)
    expected = digests(steps, names)
    print(expected)
    assert digests(steps, names, python=ARM_PYTHON) == expected

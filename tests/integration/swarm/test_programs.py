"""The example that fine-tunes a ResNet, with real processes and a real model."""

import re
import subprocess
import sys
from pathlib import Path

import pytest
from PIL import Image

from tests.support.hub import require_model
from tests.support.paths import ROOT
from tests.support.training.loops import HUNG_SECONDS

pytestmark = pytest.mark.slow


def run_twice(example: str, data: Path, weights: str, *options: str) -> str:
    """Run two members of an example, check that they save the same weights, and return what the first printed."""
    command = [sys.executable, str(ROOT / "examples" / example), str(data), "--members=2", *options]
    outputs = [data.parent / name for name in ("first", "second")]
    with subprocess.Popen([*command, str(outputs[0])], stdout=subprocess.PIPE, text=True) as first:
        try:
            assert first.stdout is not None
            address = next(line.split()[1] for line in first.stdout if line.startswith("address"))
            subprocess.run([*command, str(outputs[1]), "--bootstrap", address], check=True, timeout=900)
            printed = first.stdout.read()
            assert first.wait(HUNG_SECONDS) == 0
        finally:
            first.kill()
    assert (outputs[0] / weights).read_bytes() == (outputs[1] / weights).read_bytes()
    return printed


def losses(printed: str) -> list[float]:
    return [float(each) for each in re.findall(r"'loss': '?([\d.e-]+)", printed)]


def test_resnet_example(tmp_path: Path) -> None:
    require_model("microsoft/resnet-50")
    for index in range(16):
        (folder := tmp_path / "photos" / f"class-{index % 2}").mkdir(parents=True, exist_ok=True)
        make = Image.linear_gradient if index % 2 else Image.radial_gradient
        make("L").rotate(20 * index).save(folder / f"{index}.png")
    found = losses(run_twice("resnet.py", tmp_path / "photos", "model.safetensors", "--steps=4"))
    assert found[-1] < found[0]

"""torchrun and the example, with real processes and models."""

import contextlib
import re
import subprocess
import sys
from pathlib import Path

import pytest
from PIL import Image

import hydra_node
from tests.integration.swarm.test_habits import MASKED, global_batches
from tests.support.hub import require_model
from tests.support.paths import ROOT
from tests.support.training.loops import HUNG_SECONDS, JOB, Loop, distance

pytestmark = pytest.mark.slow
RANK = """
import os, sys
from dataclasses import replace
from hydra_node import Swarm
from tests.integration.swarm.test_habits import JOB, MASKED, Loop, make_model
with Swarm.join(replace(JOB, bootstrap=(sys.argv[1],))) as swarm:
    Loop(make_model(seed=int(os.environ["RANK"])), data=MASKED).train(swarm)
os.write(1, f"digest {swarm.digest.hex()}\\n".encode())  # one write, because the ranks share the pipe
"""


def test_the_ranks_of_torchrun_are_one_member() -> None:
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2", "--no-python"]
    loop, plain = Loop(data=MASKED), Loop(data=MASKED)
    with contextlib.ExitStack() as stack:
        with hydra_node.Swarm.join(JOB) as swarm:
            command = [*torchrun, sys.executable, "-c", RANK, swarm.address]
            ranks = stack.enter_context(subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, text=True))
            stack.callback(ranks.terminate)
            start, found = loop.values(), loop.train(swarm)
        printed = ranks.communicate(timeout=HUNG_SECONDS)[0]
    assert re.findall(r"digest ([0-9a-f]{64})", printed) == [swarm.digest.hex()] * 2
    assert list(swarm.sampler_state.credited.values()) == [120, 120]
    assert distance(found, plain.train_alone(global_batches(MASKED)), start) < 1e-5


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

"""The command that the demo prints runs a model of its digits."""

import shlex
import subprocess
from pathlib import Path

import pytest

from examples.demo import digits, sponsor, story
from hydra_node import Client, Config, JobRequest, ReadOptions


@pytest.mark.slow
def test_the_command_reads_the_sample(tmp_path: Path) -> None:
    workspace = tmp_path / "demo.files"
    workspace.mkdir()
    digits.write(workspace, seed=1)
    request = JobRequest(data=workspace / "test.npz", columns=ReadOptions(scale=sponsor.WHITE))
    Client(Config(home=tmp_path / "home")).train_locally(request, workspace / "model")
    read = subprocess.check_output(shlex.split(story.leave_model(workspace)), text=True).split()
    assert sum(label == digit for label, digit in zip(read, "0123456789", strict=True)) >= 8

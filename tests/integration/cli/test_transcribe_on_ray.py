"""`hydra-node transcribe --ray`, on two real Ray nodes that cannot see the model's folder or the recordings."""

import os
import subprocess
from importlib.util import find_spec
from pathlib import Path

import pytest

from harness import ray_nodes
from hydra_node.system.processes import python_command
from tests.support.recordings import recording
from tests.support.training.recognizer import export_random_recognizer
from tests.unit.transcription.test_archive import conversation

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(900),
    pytest.mark.skipif(find_spec("ray") is None, reason="ray is not installed"),
]


def test_a_cluster_writes_the_drafts_that_this_machine_would(tmp_path: Path) -> None:
    if not ray_nodes.can_isolate():
        pytest.skip("mount namespaces are not available")
    model = export_random_recognizer(tmp_path)
    (tmp_path / "story.wav").write_bytes(recording(conversation([1, 6, 11, 16], 20)))

    def transcribe(out: str, *options: str, **environment: str) -> str:
        arguments = ["transcribe", "story.wav", f"--model={model}", f"--out={out}", "--format=csv", *options]
        settings = os.environ | environment | {"HYDRA_HOME": str(tmp_path / "home")}
        command = python_command("-m", "hydra_node", *arguments)
        return subprocess.check_output(command, cwd=tmp_path, env=settings, stderr=subprocess.STDOUT, text=True)

    transcribe("here")
    with ray_nodes.running(hidden=tmp_path) as ray:
        assert "on 2 cores of the Ray cluster" in transcribe("there", f"--ray={ray.address}", **ray.environment)
    drafts = (tmp_path / "here/story.csv").read_text(encoding="utf-8")
    assert len(drafts.splitlines()) == 5 and (tmp_path / "there/story.csv").read_text(encoding="utf-8") == drafts

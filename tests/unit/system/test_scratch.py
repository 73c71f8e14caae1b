"""Temporary copies of people's data do not outlive a killed process."""

import subprocess
from pathlib import Path

import psutil

from hydra_node.system.processes import python_command
from hydra_node.system.sandbox import scratch

HOLDER = """
from hydra_node.system.sandbox.scratch import temporary_folder
import os
with temporary_folder() as folder:
    (folder / "clip.wav").write_bytes(b"a voice")
    print(os.getpid(), folder, flush=True)
    input()
"""


def test_a_folder_is_deleted_once_its_process_is_killed_and_not_before():
    with subprocess.Popen(python_command("-c", HOLDER), stdin=subprocess.PIPE, stdout=subprocess.PIPE) as launcher:
        pid, name = launcher.stdout.readline().decode().strip().split(" ", 1)
        scratch.delete_abandoned()
        assert Path(name, "clip.wav").read_bytes() == b"a voice"
        holder = psutil.Process(int(pid))
        holder.kill()
        holder.wait()
    scratch.delete_abandoned()
    assert not Path(name).parent.exists()


def test_a_new_folder_replaces_abandoned_ones_and_spares_those_of_its_own_process():
    with scratch.temporary_folder() as in_use:
        abandoned = Path(f"{in_use.parent}-abandoned")
        (abandoned / "files").mkdir(parents=True)
        with scratch.temporary_folder():
            assert in_use.exists() and not abandoned.exists()
    assert not in_use.parent.exists()

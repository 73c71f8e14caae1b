"""Members that consist of several processes under torchrun."""

import contextlib
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest
from safetensors.torch import load_file

from tests.integration.swarm.test_habits import MASKED, global_batches
from tests.support.paths import ROOT
from tests.support.training.loops import HUNG_SECONDS, Loop, distance

pytestmark = pytest.mark.slow
RANK = """
import os, sys
from dataclasses import replace
from safetensors.torch import save_file
from hydra_node import Swarm
from tests.integration.swarm.test_habits import JOB, MASKED, Loop, make_model

folder, seed, fatal_step, *bootstrap = sys.argv[1:]
rank = int(os.environ["RANK"])

def die_in_time(swarm):
    if rank == 0 and swarm.steps == int(fatal_step):
        os._exit(9)

with Swarm.join(replace(JOB, bootstrap=tuple(bootstrap)), folder=folder) as swarm:
    os.write(1, f"address {swarm.address}\\n".encode())  # one write, because the ranks share the pipe
    values = Loop(make_model(seed=int(seed) + rank), data=MASKED).train(swarm, die_in_time)
save_file({"values": values}, f"{folder}-{rank}.safetensors")
"""


@contextlib.contextmanager
def member(*arguments: object) -> Iterator[subprocess.Popen[str]]:
    torchrun = ["-m", "torch.distributed.run", "--nproc-per-node=2", "--no-python", "--local-addr=127.0.0.1"]
    rendezvous = ["--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0"]
    command = [sys.executable, *torchrun, *rendezvous, sys.executable, "-c", RANK, *map(str, arguments)]
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            if process.poll() is None:
                for each in psutil.Process(process.pid).children(recursive=True):
                    each.kill()
                process.kill()


def test_two_members_of_which_one_is_killed_end_with_the_result_of_one_process(tmp_path: Path) -> None:
    with member(tmp_path / "first", 0, -1) as first:
        assert first.stdout is not None
        address = next(found[1] for line in first.stdout if (found := re.match(r"address (\S+)", line)))
        with member(tmp_path / "second", 2, 4, address) as killed:
            assert killed.wait(HUNG_SECONDS) != 0
        with member(tmp_path / "second", 4, -1, address) as restarted:
            assert restarted.wait(HUNG_SECONDS) == first.wait(HUNG_SECONDS) == 0

    results = [load_file(path)["values"] for path in tmp_path.glob("*.safetensors")]
    assert len(results) == 4 and all(each.equal(results[0]) for each in results)
    assert distance(results[0], Loop(data=MASKED).train_alone(global_batches(MASKED)), Loop().values()) < 1e-5

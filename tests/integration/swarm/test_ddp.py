"""BatchNorm and low precision, against DistributedDataParallel on gloo with the same shares."""

import copy
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file, save_file
from torch import Tensor, distributed, nn
from torch.utils.data import default_collate

from tests.integration.swarm.test_habits import LIKE_DDP, global_batches
from tests.support.paths import ROOT
from tests.support.training.loops import BATCH, HUNG_SECONDS, Loop, distance, train_together

pytestmark = pytest.mark.slow


def train_rank(loop: Loop) -> Tensor:
    """Train with float32 master weights, and return the mean of the ranks' values: each has its own buffers."""
    masters = Loop(copy.deepcopy(loop.model).float())
    pairs = list(zip(loop.model.parameters(), masters.model.parameters(), strict=True))
    model, rank = nn.parallel.DistributedDataParallel(loop.model, broadcast_buffers=False), distributed.get_rank()
    for step, samples in enumerate(global_batches(loop.data)):
        loop.loss(model, default_collate(samples[rank * BATCH // 2 :][: BATCH // 2]), step).backward()
        for parameter, master in pairs:
            master.grad, parameter.grad = parameter.grad.float(), None
        masters.optimizers[0].step()
        for parameter, master in pairs:
            parameter.data.copy_(master.detach())
    distributed.all_reduce(values := loop.values())
    return values / 2


@pytest.fixture(scope="module")
def under_ddp(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Tensor]:
    file = tmp_path_factory.mktemp("ddp") / "values"
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"]
    subprocess.run([*torchrun, "-m", __name__, str(file)], cwd=ROOT, check=True, timeout=HUNG_SECONDS)
    return load_file(file)


@pytest.mark.parametrize("habit", LIKE_DDP)
def test_habit_matches_ddp(habit: str, under_ddp: dict[str, Tensor]) -> None:
    plain, *members = (LIKE_DDP[habit]() for _ in range(3))
    start, tolerance = plain.values(), 1e-5
    if habit == "bfloat16":  # DDP rounds the sum of the gradients to that type, and the swarm does not
        tolerance = 3 * torch.finfo(torch.bfloat16).eps
    assert distance(train_together(members), under_ddp[habit], start) < tolerance


if __name__ == "__main__":
    distributed.init_process_group("gloo")
    results = {habit: train_rank(make()) for habit, make in LIKE_DDP.items()}
    if distributed.get_rank() == 0:
        save_file(results, Path(sys.argv[1]))
    distributed.destroy_process_group()

"""Train in a swarm with default settings for ever. Print the number, digest and own samples of each step.

python -m tests.support.p2p.home_member BOOTSTRAP WIDTH
"""

import logging
import sys
import time

import torch

from hydra_node import Swarm, SwarmJob

GLOBAL_BATCH = 24
SECONDS_PER_SAMPLE = 0.02


def train(bootstrap: str, width: int) -> None:
    torch.set_num_threads(1)
    torch.manual_seed(0)
    model = torch.nn.Linear(width, width)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    data = torch.utils.data.TensorDataset(torch.randn(240, width))
    with Swarm.join(SwarmJob("at home", steps=10**6, global_batch=GLOBAL_BATCH, bootstrap=(bootstrap,))) as swarm:
        samples: list[int] = []

        def report() -> None:
            print(swarm.steps, swarm.digest.hex(), sum(samples), flush=True)
            samples.clear()

        for (inputs,) in swarm.batches(data, after_step=report):
            samples.append(len(inputs))
            time.sleep(SECONDS_PER_SAMPLE * len(inputs))  # stands for a larger model
            torch.autograd.backward(model(inputs).square().mean())
            swarm.step(optimizer)


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(process)d %(message)s")
    train(sys.argv[1], int(sys.argv[2]))

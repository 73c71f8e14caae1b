"""A trainer that submits false gradients."""

import asyncio
from functools import partial
from typing import Annotated, Any

import typer

from examples.demo import program
from examples.demo.adversaries.devnet import open_client
from examples.demo.adversaries.gradients import ATTACKS, Adversary
from hydra_node.allreduce.core.record import Ranges
from hydra_node.allreduce.core.workload import CommittedStep, Contribution
from hydra_node.compute.data.samples import Samples
from hydra_node.compute.engine.model import Gradient, Model
from hydra_node.compute.engine.workload import TrainingWorkload


class CheatingWorkload(TrainingWorkload):
    """Contributes what `adversary` computes. The other arguments are those of `TrainingWorkload`."""

    def __init__(self, adversary: Adversary, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.adversary = adversary

    def gradient(self, model: Model, samples: Samples, step: int) -> Gradient:
        return self.adversary.contribution(model, samples, step)

    async def contribute(self, step: int, ranges: Ranges) -> Contribution:
        contribution = await super().contribute(step, ranges)
        if ranges:
            await asyncio.sleep(self.adversary.pause(step))
        return contribution

    async def apply(self, committed: CommittedStep) -> bytes:
        self.adversary.learn(committed.vector)
        return await super().apply(committed)


def main(
    attack: Annotated[str, typer.Argument(help=f"KIND@STEP, where KIND is one of {', '.join(ATTACKS)}.")],
    stake: Annotated[str, typer.Option(help="Top up the unallocated stake to this amount.")] = "",
    cpu_limit: Annotated[float, typer.Option(help="Maximum fraction of time spent computing.")] = 1.0,
    as_json: program.AsJson = False,
) -> None:
    """Join the next job on a devnet, and cheat from the given step on."""
    workload = partial(CheatingWorkload, Adversary.parse(attack))
    client = open_client(as_json=as_json)
    client.train(stake=stake, cpu_limit=cpu_limit, workload=workload).wait()


if __name__ == "__main__":
    program.start(main)

"""The model that the bank has before it buys data.

A second paid job would add a minute to the demo, so this one trains in the bank's own process. It is planned, computed
and evaluated by the same code as a job, which makes the two models comparable.
"""

import asyncio
from pathlib import Path

from hydra_node import JobRequest, Outcome
from hydra_node.compute.engine.baseline import train_single
from hydra_node.compute.engine.evaluate import checkpoint_buffers
from hydra_node.compute.inputs import open_program, open_samples
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.p2p.host import Host
from hydra_node.roles.sponsor.jobs import planner, training_data
from hydra_node.roles.sponsor.jobs.evaluate.measuring import measure
from hydra_node.roles.sponsor.jobs.evaluate.records import Holdout
from hydra_node.roles.sponsor.jobs.export import TrainedModel
from hydra_node.system.filesystem import scratch_folder

NO_JOB = 0


async def train_alone(request: JobRequest, test: Path, group_by: tuple[str, ...]) -> Outcome:
    """Train a request's model on its file, without a chain or peers, and return the results on a test set."""
    holdout = Holdout(str(test), group_by, request.columns)
    with scratch_folder("hydra-") as folder:
        async with Host.start(folder) as host:
            model = await asyncio.to_thread(_train, host.ipfs, request)
            (outcome,) = await asyncio.to_thread(measure, host.ipfs, [model], holdout, _ignore)
    return outcome


def _train(ipfs: IpfsClient, request: JobRequest) -> TrainedModel:
    file = str(request.data)
    dataset = training_data.gather(
        ipfs, {file: file}, request.columns, license_name=request.license_name, report=_ignore, on_stored=_ignore
    )
    draft = planner.draft(ipfs, str(request.model), dataset, request.training, _ignore)
    spec = planner.store(ipfs, draft, request.training)
    program = open_program(ipfs, spec)
    training, validation = open_samples(ipfs, program).split(spec)
    parameters = train_single(program, training, validation).parameters
    checkpoint = ipfs.add(b"".join(checkpoint_buffers(program, parameters, spec.steps)))
    return TrainedModel(NO_JOB, spec, checkpoint)


def _ignore(_note: object) -> None:
    """The paid job reports the same decisions."""

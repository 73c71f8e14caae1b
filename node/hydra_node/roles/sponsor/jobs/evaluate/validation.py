"""Run a model on the validation split of its job, before and after training."""

import asyncio
import math
import os

from hydra_node.chain.enums import Kind
from hydra_node.compute.engine import profiler
from hydra_node.compute.engine.evaluate import evaluate_model
from hydra_node.compute.inputs import open_program, open_samples
from hydra_node.errors import InvalidOptionError
from hydra_node.events import Busy, Listener, ModelMeasured
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.models.recipe import ModuleRecipe
from hydra_node.models.saving import read_recipe
from hydra_node.protocol import settlements
from hydra_node.roles.participant.listing import require_job
from hydra_node.roles.sponsor.jobs.evaluate import records
from hydra_node.roles.sponsor.jobs.evaluate.records import Metrics
from hydra_node.roles.sponsor.jobs.trained_model import TrainedModel, find_model, read_trained
from hydra_node.session.node import WalletNode
from hydra_node.session.session import Session
from hydra_node.system.terminal import format_number, pluralize

MAX_EVALUATED = 10_000


def measure(ipfs: IpfsClient, trained: TrainedModel) -> Metrics:
    """Run the initial and the trained model on the job's validation split, if it has one. Blocking.

    Raises:
        StorageError: No peer provides the weights, the checkpoint or the dataset.
        InsufficientMemoryError: The model does not fit in memory.
    """
    program = open_program(ipfs, trained.spec)
    _, held_out = open_samples(ipfs, program).split(trained.spec)
    validation = held_out.head(MAX_EVALUATED)
    if not len(validation):
        return {}
    parameters = read_trained(ipfs, trained, program)
    has_accuracy = all("correct" in graphs.evaluation.outputs for graphs in program.graphs.values())
    model = profiler.build_model_within_memory(program, vectors=1, threads=os.cpu_count() or 1)
    recipe = read_recipe(program)
    metrics: Metrics = {}
    for stage, vector in (("before", model.vector()), ("after", parameters)):
        model.load(vector)
        result = evaluate_model(model, validation)
        metrics[stage] = {"loss": result.loss, "samples": len(validation)}
        if has_accuracy:
            metrics[stage]["accuracy"] = result.accuracy
        if not isinstance(recipe, ModuleRecipe) and recipe.output_scaling:
            scale, _ = recipe.output_scaling
            metrics[stage]["rmse"] = math.sqrt(abs(result.loss)) * scale  # a stranger's program can return any loss
    return metrics


def describe_metrics(measured: dict[str, float]) -> str:
    """Return the metrics of one stage in words, such as "validation loss 0.3012, accuracy 91.20% on 250 samples"."""
    text = f"validation loss {measured['loss']:.4f}"
    if "accuracy" in measured:
        text += f", accuracy {measured['accuracy']:.2%}"
    if "rmse" in measured:
        text += f", root mean squared error {format_number(measured['rmse'])}"
    return f"{text} on {pluralize(int(measured['samples']), 'sample')}"


def describe_stages(metrics: Metrics) -> list[str]:
    """Return a line for the metrics before training, and one for those after it."""
    return [f"{stage} training: {describe_metrics(each)}" for stage, each in metrics.items()]


def measure_job(session: Session, number: int) -> Metrics:
    """Download a finished job's model, `measure` it, and report and remember the result."""

    client = session.reader
    require_job(client, number, Kind.TRAINING)

    async def run(report: Listener) -> Metrics:
        report(Busy("waiting for the results on the validation split"))
        async with WalletNode(session).guest(client) as host:
            trained = await find_model(client, host.ipfs, number)
            with settlements.fetching_result(client.history, number, f"job {number}'s dataset"):
                metrics = await asyncio.to_thread(measure, host.ipfs, trained)
        if not metrics:
            raise InvalidOptionError(f"job {number} has no validation split", remedy="evaluate it with --test FILE")
        records.save_metrics(session.config.home, str(trained.checkpoint), metrics)
        lines = [f"job {number}, {line}" for line in describe_stages(metrics)]
        report(ModelMeasured("\n".join(lines), metrics, job=number))
        return metrics

    return session.run(run)

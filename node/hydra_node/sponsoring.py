"""Open a paid training job for your own PyTorch module from Python, and load the result."""

import asyncio
import hashlib
import json
from collections.abc import Coroutine, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, replace
from typing import Any, Literal, TypeVar

import torch
import typer.main
from torch import nn

from hydra_node.chain.enums import Kind
from hydra_node.cli.console import settings
from hydra_node.cli.console.groups import Commands
from hydra_node.cli.console.job_creation import CreatedJob, JobCreation, choose_links
from hydra_node.cli.console.job_payment import PaymentOptions
from hydra_node.cli.console.jobs import require_job
from hydra_node.cli.console.node_options import NodeOptions
from hydra_node.cli.console.output import Output
from hydra_node.compute.exact.tracing import Loss
from hydra_node.compute.spec import TrainingSpec
from hydra_node.errors import UnsupportedModelError
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.p2p import event_loop
from hydra_node.protocol.jobs.job import open_program
from hydra_node.roles.sponsor import custom, export
from hydra_node.roles.sponsor.draft import Draft
from hydra_node.roles.sponsor.options import InvalidRequestError, TrainingOptions

T = TypeVar("T")


def create_job(
    model: nn.Module,
    loss: Loss,
    data: custom.Data,
    *,
    reward: str,
    title: str = "",
    steps: int | None = None,
    epochs: float | None = None,
    batch: int | None = None,
    micro_batch: int | None = None,
    lr: float | None = None,
    validation_split: float | None = None,
    seed: int = 1,
    min_trainers: int = 2,
    links: Literal["home", "lan"] | None = None,
    local_steps: int | None = None,
    padding: Mapping[str, int] | None = None,
    spec: Mapping[str, Any] | None = None,
    payment: PaymentOptions | None = None,
    license_name: str = "none",
    wallet: str | None = None,
    request_id: str = "",
    dry_run: bool = False,
    wait: bool = True,
) -> CreatedJob:
    """Pay strangers to train a module, and have validators audit their work.

    The module's gradient is traced into a graph, so trainers run none of your code. Its weights and the data become
    public. This prints the plan and escrows the reward without asking: try `dry_run=True` first. The chain, the wallet
    and its password are found as by the command line.

    Repeating the call with the same weights, loss, data and options resumes the same job. Seed the module's
    initialization to keep its weights the same.

    Args:
        model: The module with its initial weights; it is not modified. Parameters that do not require grad stay
            frozen. It trains in float32 and in its current mode. Batch normalization must be pretrained and in
            eval mode.
        loss: Maps the module and a batch to one loss per sample, of shape (B,). It may instead return a mapping with
            that "loss" and the "correct" predictions (B,), from which accuracy is reported. It must not branch on
            values. The batch is a mapping or a tuple, like a sample of `data`, of float32, int64 or bool tensors.
        data: A mapping of arrays with one row per sample, or a map-style `torch.utils.data.Dataset` whose items are
            mappings or tuples. Each item is read once, so random augmentation is frozen.
        reward: The total to escrow, such as "500" or "500 USDC". What is not spent is refunded.
        title: Public name of the job, of at most 100 characters.
        steps: Optimizer steps, instead of `epochs`.
        epochs: Passes over the data. Default: 10, or more for a small dataset.
        batch: Samples per optimizer step, over all trainers. Default: 64.
        micro_batch: Samples that a trainer computes at once. Default: by the size of a sample, at most 16.
        lr: Peak learning rate of AdamW. Default: 0.002 at a batch of 64.
        validation_split: Fraction of the data to hold out. Default: a tenth, at most 2,000 samples. Samples stay on
            one side of the split if they agree in all fields that reach the module's layers.
        seed: Seed of the sample order, dropout and the validation split.
        min_trainers: Trainers required to start.
        links: The trainers' network. Default: "home", except on a devnet.
        local_steps: Optimizer steps per all-reduce; 1 is synchronous. Default: from `links`.
        padding: For each field that holds integer sequences of varying length, the value that pads them on the right.
            All such fields of a batch are padded to one length. The fields of a tuple are named "0", "1" and so on.
        spec: Fields of the training spec that replace the planned ones, such as `{"optimizer": {"name": "sgd"}}`.
        payment: Further terms, such as the stake or the audit rate.
        license_name: License of the data, for the model card.
        wallet: Name of the paying wallet. Default: the configured one.
        request_id: A new name opens a second job for an identical request.
        dry_run: Only trace the model and print the plan and its cost.
        wait: Whether to return once the job is settled, or else once validators hold its inputs.

    Returns:
        The job's number, spec and cost. Pass the number to `load_trained`.

    Raises:
        UnsupportedOperatorError: The model or the loss uses an unsupported operator, or branches on a value.
        UnsupportedModelError: The job's gradient would not be PyTorch's, as when the loss mixes samples.
        InvalidRequestError: An option or a sample is invalid, such as a label that the loss rejects.
        HydraError: The chain or the wallet is unavailable, or the terms are invalid. Only errors after the job has
            been reported as open leave funds in escrow.
    """
    options = TrainingOptions(
        steps=steps,
        epochs=epochs,
        batch=batch,
        micro_batch=micro_batch,
        lr=lr,
        validation_split=validation_split,
        seed=seed,
        min_trainers=min_trainers,
    )
    if payment and payment.reward not in ("", reward):
        raise InvalidRequestError("reward and payment.reward differ", remedy="remove payment.reward")
    node = _configured_node(wallet)
    client = node.client()
    network = choose_links(client, links, local_steps)
    terms = replace(payment or PaymentOptions(), reward=reward)
    creation = JobCreation(node, client, Output(), title, options, network, spec or {}, terms)

    async def make_draft(ipfs: IpfsClient) -> Draft:
        return await asyncio.to_thread(
            custom.draft,
            ipfs,
            model,
            loss,
            data,
            options,
            padding=padding or {},
            license_name=license_name,
            note=creation.output.note,
        )

    def key_of(planned: TrainingSpec) -> str:
        # The key leaves out whatever follows from this machine's measured speed.
        request = [planned.program, planned.dataset, asdict(options), network, spec, asdict(terms), title, request_id]
        return hashlib.sha256(json.dumps(request, sort_keys=True).encode()).hexdigest()

    return _run(creation.run(make_draft, key_of, dry_run=dry_run, wait=wait))


def load_trained(model: nn.Module, job_id: int | None, *, wallet: str | None = None) -> None:
    """Copy the parameters that a settled job trained into a module, in place.

    Args:
        model: A module like the one passed to `create_job`. Its frozen parameters and buffers are left as they are.
        job_id: The job's number.
        wallet: Name of the wallet whose node fetches and keeps the model. Default: the configured one.

    Raises:
        NoSuchJobError: There is no such training job.
        NoModelError: The job has no audited model, or none yet.
        UnsupportedModelError: The module lacks one of the job's parameters. Nothing has been copied.
    """
    node = _configured_node(wallet)
    client = node.reader()
    number = job_id or 0
    require_job(client, number, Kind.TRAINING)

    async def fetch() -> Mapping[str, Any]:
        async with node.guest(client) as host:
            trained = await export.find_model(client, host.ipfs, number)
            program = await asyncio.to_thread(open_program, host.ipfs, trained.spec)
            return program.unflatten(await asyncio.to_thread(export.read_trained, host.ipfs, trained, program))

    weights = _run(fetch())
    parameters = dict(model.named_parameters())
    for name, weight in weights.items():
        if name not in parameters or parameters[name].shape != weight.shape:
            raise UnsupportedModelError(
                f"job {number} trained {name!r} of shape {list(weight.shape)}, which this module does not have",
                remedy="build the module as it was when the job was created",
            )
    with torch.no_grad():
        for name, weight in weights.items():
            parameters[name].copy_(torch.from_numpy(weight))


def _configured_node(wallet: str | None) -> NodeOptions:
    """Return the options that a command would run with: those of the environment and the configuration file."""
    settings.apply()
    commands = Commands()

    @commands.command()
    def capture(node: NodeOptions) -> NodeOptions:
        return node

    arguments = ["--wallet", wallet] if wallet else []
    node: NodeOptions = typer.main.get_command(commands).main(arguments, standalone_mode=False)
    return node


def _run(main: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine to its end, also from a notebook, whose thread already has an event loop."""
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        pass
    else:
        with ThreadPoolExecutor(1) as thread:
            return thread.submit(event_loop.run, main).result()
    return event_loop.run(main)

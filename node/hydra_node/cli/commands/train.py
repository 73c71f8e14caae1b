"""`hydra-node stake-and-train`: join a training job as a trainer."""

import os
from typing import Annotated

import typer

from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.enums import Kind, Role
from hydra_node.chain.tx.transactions import funding_remedy
from hydra_node.cli.console import session
from hydra_node.cli.console.jobs import confirm_stake, require_job
from hydra_node.cli.console.node_options import WorkerNodeOptions
from hydra_node.cli.console.options import InvalidOptionError, positive_amount
from hydra_node.cli.console.output import InteractiveOutput, TrainingLog
from hydra_node.compute.engine.workload import WorkerOptions
from hydra_node.compute.exact.self_test import choose_device
from hydra_node.protocol.campaigns.terms import usual_stake
from hydra_node.protocol.jobs.registration import require_open
from hydra_node.roles.trainer.availability import Availability, TimeRange
from hydra_node.roles.trainer.options import TrainerOptions
from hydra_node.roles.trainer.scheduler import train


def stake_and_train(
    job: Annotated[str, typer.Option(help="Job ID, or auto for the next open job.")] = "auto",
    follow: Annotated[bool, typer.Option("--follow", help="Take job after job, with --stake for all.")] = False,
    stake: Annotated[str, typer.Option(help="Top up your unallocated stake to this amount before joining.")] = "",
    min_pay: Annotated[str, typer.Option(help="Skip jobs that pay less per hour. Default: 0.1 tokens.")] = "",
    threads: Annotated[int, typer.Option(min=1, max=1024, help="CPU threads that compute.")] = 1,
    cpu_limit: Annotated[
        float, typer.Option(min=0.01, max=1.0, help="Maximum fraction of time spent computing.")
    ] = 1.0,
    memory_limit: Annotated[float | None, typer.Option(min=1, help="Memory limit in MB. Default: unlimited.")] = None,
    device: Annotated[str, typer.Option(help="Compute device: auto, cpu, cuda, cuda:N or mps.")] = "cpu",
    hours: Annotated[str, typer.Option(help="Train only during these hours, such as 22:00-07:30.")] = "",
    on_battery: Annotated[bool, typer.Option("--on-battery/--not-on-battery", help="Train on battery power.")] = False,
    adversary: Annotated[str, typer.Option(hidden=True, help="An attack, such as sign-flip@75 (devnets only).")] = "",
    *,
    node: WorkerNodeOptions,
    output: InteractiveOutput,
) -> None:
    """Stake, join a training job and earn rewards.

    Trains with the job's other trainers and claims the rewards for certified work. On Ctrl-C or SIGTERM, finishes the
    current step and leaves gracefully. Rerun the same command to resume.

    Example: hydra-node stake-and-train --job auto --stake 100
    """
    _require_one_process()
    if job != "auto" and not (job.isdecimal() and int(job) > 0):
        raise InvalidOptionError(f"invalid job {job!r}", expected="a job ID or auto", remedy="see: hydra-node job list")
    number = None if job == "auto" else int(job)
    if follow and number:
        raise InvalidOptionError("--job cannot be used with --follow", remedy="remove one of them")
    client = node.client(daemon=True)
    attack = session.load_adversary(client, "trainer", adversary) if adversary else None
    if number:
        require_job(client, number, Kind.TRAINING)
        require_open(client, number)
    least_pay = positive_amount(min_pay, client.currency) if min_pay else None
    wei = confirm_stake(client, Role.TRAINER, stake, output)
    _warn_if_unfunded(client, wei, output)
    folder = node.folder / "training"
    options = TrainerOptions(
        folder=folder,
        job_id=number,
        stake=wei,
        min_pay=least_pay,
        worker=WorkerOptions(
            cpu_limit=cpu_limit,
            device=choose_device(device),
            memory_limit=None if memory_limit is None else int(memory_limit * 1e6),
            adversary=attack,
            threads=threads,
        ),
        availability=Availability(TimeRange.parse(hours) if hours else None, on_battery),
        follow=follow,
    )
    log = TrainingLog(output, client.currency)

    async def main() -> None:
        async with node.exclusive(client, keys=True) as (host, me):
            output.event("trainer_started", f"peer {host.peer_id} at {host.address}", peer=str(host.peer_id))
            await train(host, client, options, log.report, lambda jobs: me.update(attending=tuple(jobs)))

    session.run(main(), daemon=client)


def _warn_if_unfunded(client: ChainClient, planned_stake: int, output: InteractiveOutput) -> None:
    """Say at once what would keep this trainer out of every job. It keeps running, since funds may be on their way."""
    if not client.rpc.balance_of(client.address):
        remedy = funding_remedy(client.deployment.chain_id, client.address, "ether")
        output.note(f"warning: this wallet has no ether for gas, so it cannot join a job; {remedy}")
    stake = max(planned_stake, client.stakes.stake_of(Role.TRAINER, client.address))
    if stake < client.training.min_trainer_stake():
        usual = client.currency.format(usual_stake(client), "exact")
        output.note(f"warning: this wallet has too little stake to join a job; restart with --stake '{usual}'")


def _require_one_process() -> None:
    """Raise InvalidOptionError under a launcher such as torchrun, whose ranks would all train with one wallet."""
    ranks = os.environ.get("WORLD_SIZE", "1")
    if ranks != "1":
        raise InvalidOptionError(
            f"stake-and-train was started as one of several processes (WORLD_SIZE={ranks})",
            expected="one process per wallet",
            remedy="without torchrun, start one trainer per GPU, each with its own --wallet and --device cuda:N",
        )

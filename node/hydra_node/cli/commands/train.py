"""`hydra-node stake-and-train`: join a training job as a trainer."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Annotated

import typer

from hydra_node.chain.enums import Kind, Role
from hydra_node.cli.console import session
from hydra_node.cli.console.jobs import confirm_stake, require_job
from hydra_node.cli.console.node_options import WorkerNodeOptions
from hydra_node.cli.console.options import InvalidOptionError, check_positive, positive_amount
from hydra_node.cli.console.output import InteractiveOutput
from hydra_node.errors import HydraError

if TYPE_CHECKING:
    from hydra_node.chain.contracts.client import ChainClient


class SeveralRanksError(HydraError):
    """A paid trainer was started by a launcher of distributed programs."""


def stake_and_train(
    job: Annotated[str, typer.Option("--job", help="Job ID, or auto for the next open job.")] = "auto",
    follow: Annotated[
        bool, typer.Option("--follow", help="Take job after job until stopped. --stake is then the total for all jobs.")
    ] = False,
    stake: Annotated[
        str, typer.Option("--stake", help="Top up your unallocated stake to this amount before joining.")
    ] = "",
    min_pay: Annotated[
        str, typer.Option("--min-pay", help="With --job auto, skip jobs that pay less per hour. Default: 0.1 tokens.")
    ] = "",
    threads: Annotated[int, typer.Option("--threads", min=1, max=1024, help="CPU threads that compute.")] = 1,
    cpu_limit: Annotated[
        float, typer.Option("--cpu-limit", min=0.01, max=1.0, help="Maximum fraction of time spent computing.")
    ] = 1.0,
    memory_limit: Annotated[
        float | None, typer.Option("--memory-limit", min=1, help="Memory limit in MB. Default: unlimited.")
    ] = None,
    device: Annotated[str, typer.Option("--device", help="Compute device: auto, cpu, cuda, cuda:N or mps.")] = "cpu",
    hours: Annotated[str, typer.Option("--hours", help="Train only during these hours, such as 22:00-07:30.")] = "",
    on_battery: Annotated[
        bool, typer.Option("--on-battery/--not-on-battery", help="Keep training on battery power.")
    ] = False,
    adversary: Annotated[
        str, typer.Option("--adversary", hidden=True, help="Simulate an attack, such as sign-flip@75 (devnets only).")
    ] = "",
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
    from hydra_node.cli.console.training_screen import TrainingScreen
    from hydra_node.cli.daemon.registry import Registration
    from hydra_node.protocol.jobs.registration import require_open

    if job != "auto" and not (job.isdecimal() and int(job) > 0):
        raise InvalidOptionError(f"invalid job {job!r}", expected="a job ID or auto", remedy="see: hydra-node job list")
    if follow and job != "auto":
        raise InvalidOptionError("--job cannot be used with --follow", remedy="remove one of them")
    check_positive(stake, min_pay)  # before asking for a password
    client = node.client(daemon=True)
    if adversary:
        session.require_devnet(client, "--adversary")
    if job != "auto":
        require_job(client, int(job), Kind.TRAINING)
        require_open(client, int(job))
    least_pay = positive_amount(min_pay, client.currency) if min_pay else None
    wei = confirm_stake(client, Role.TRAINER, stake, output)
    _warn_if_unfunded(client, wei, output)
    folder = node.folder / "training"
    # Loading the kernels takes seconds, so wallet and chain errors are reported first.
    from hydra_node.compute.engine.workload import WorkerOptions
    from hydra_node.compute.exact.self_test import choose_device
    from hydra_node.roles.trainer.availability import Availability, TimeRange
    from hydra_node.roles.trainer.options import TrainerOptions
    from hydra_node.roles.trainer.scheduler import train

    options = TrainerOptions(
        folder=folder,
        job_id=None if job == "auto" else int(job),
        stake=wei,
        min_pay=least_pay,
        worker=WorkerOptions(
            cpu_limit=cpu_limit,
            device=choose_device(device),
            memory_limit=None if memory_limit is None else int(memory_limit * 1e6),
            adversary=session.load_adversary("trainer", adversary) if adversary else None,
            threads=threads,
        ),
        availability=Availability(TimeRange.parse(hours) if hours else None, on_battery),
        follow=follow,
    )
    registrations: list[Registration] = []

    def attend(jobs: set[int]) -> None:
        registrations[0].update(attending=tuple(jobs))

    async def main() -> None:
        async with node.host(client, registrations.append) as host:
            with TrainingScreen(output, client.currency) as screen:
                screen.report("trainer_started", f"peer {host.peer_id} at {host.address}", {"peer": str(host.peer_id)})
                await train(host, client, options, screen.report, attend)

    session.run(main(), daemon=client)


def _warn_if_unfunded(client: ChainClient, planned_stake: int, output: InteractiveOutput) -> None:
    """Say at once what would keep this trainer out of every job. It keeps running, since funds may be on their way."""
    from hydra_node.chain.tx.transactions import funding_remedy
    from hydra_node.protocol.campaigns.terms import usual_stake

    if not client.rpc.balance_of(client.address):
        remedy = funding_remedy(client.deployment.chain_id, client.address, "ether")
        output.note(f"warning: this wallet has no ether for gas, so it cannot join a job; {remedy}")
    stake = max(planned_stake, client.stakes.stake_of(Role.TRAINER, client.address))
    if stake < client.training.min_trainer_stake():
        usual = client.currency.format(usual_stake(client), "exact")
        output.note(f"warning: this wallet has too little stake to join a job; restart with --stake '{usual}'")


def _require_one_process() -> None:
    """Raise SeveralRanksError under a launcher such as torchrun, whose ranks would all train with one wallet."""
    ranks = os.environ.get("WORLD_SIZE", "1")
    if ranks != "1":
        raise SeveralRanksError(
            f"stake-and-train was started as one of several processes (WORLD_SIZE={ranks})",
            expected="one process per wallet",
            remedy="without torchrun, start one trainer per GPU, each with its own --wallet and --device cuda:N",
        )

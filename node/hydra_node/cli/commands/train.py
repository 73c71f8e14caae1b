"""`hydra-node stake-and-train`: join a training job as a trainer."""

from typing import Annotated

import typer

from hydra_node.cli.console.client_options import WorkerNodeOptions, open_client
from hydra_node.cli.console.output import InteractiveOutput
from hydra_node.errors import InvalidOptionError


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
    device: Annotated[
        str, typer.Option(help="Compute device: cpu, opencl:N (see doctor), or auto for the faster.")
    ] = "cpu",
    hours: Annotated[str, typer.Option(help="Train only during these hours, such as 22:00-07:30.")] = "",
    on_battery: Annotated[bool, typer.Option("--on-battery/--not-on-battery", help="Train on battery power.")] = False,
    *,
    node: WorkerNodeOptions,
    output: InteractiveOutput,
) -> None:
    """Stake, join a training job and earn rewards.

    Trains with the job's other trainers and claims the rewards for certified work. On Ctrl-C or SIGTERM, finishes the
    current step and leaves gracefully. Rerun the same command to resume.

    Example: hydra-node stake-and-train --job auto --stake 100
    """
    if job != "auto" and not (job.isdecimal() and int(job) > 0):
        raise InvalidOptionError(f"invalid job {job!r}", expected="a job ID or auto", remedy="see: hydra-node job list")
    training = open_client(output, node).train(
        None if job == "auto" else int(job),
        stake=stake,
        follow=follow,
        min_pay=min_pay,
        threads=threads,
        cpu_limit=cpu_limit,
        memory_limit=memory_limit,
        device=device,
        hours=hours,
        on_battery=on_battery,
    )
    training.wait()

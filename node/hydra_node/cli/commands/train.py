"""`hydra-node stake-and-train`: join a training job as a trainer."""

from typing import Annotated, Any

import typer

from hydra_node.cli.console.flags import FlagsOf
from hydra_node.cli.console.typer_adapter import WITH_ANNOUNCE
from hydra_node.client.client import Client
from hydra_node.errors import InvalidOptionError
from hydra_node.session.config import apply_priority
from hydra_node.session.limits import Limits


def stake_and_train(
    job: Annotated[str, typer.Option(help="Job ID, or auto for the next open job.")] = "auto",
    follow: Annotated[bool, typer.Option("--follow", help="Take job after job, with --stake for all.")] = False,
    stake: Annotated[str, typer.Option(help="Top up your unallocated stake to this amount before joining.")] = "",
    min_pay: Annotated[str, typer.Option(help="Skip jobs that pay less per hour. Default: 0.1 tokens.")] = "",
    *,
    limits: Annotated[dict[str, Any], FlagsOf(Limits)],
    client: Annotated[Client, WITH_ANNOUNCE],
) -> None:
    """Stake, join a training job and earn rewards.

    Trains with the job's other trainers and claims the rewards for certified work. On Ctrl-C or SIGTERM, stops
    computing and leaves at once. Rerun the same command to resume. It runs at low priority, and limits that you
    leave out follow the settings: see `hydra-node config show`.

    Example: hydra-node stake-and-train --job auto --stake 100
    """
    if job != "auto" and not (job.isdecimal() and int(job) > 0):
        raise InvalidOptionError(f"invalid job {job!r}", expected="a job ID or auto", remedy="see: hydra-node job list")
    apply_priority(client.config.home)
    number = None if job == "auto" else int(job)
    client.train(number, stake=stake, follow=follow, min_pay=min_pay, **limits).wait()

"""Train one job, or job after job: one at a time, while earlier ones await their settlement."""

import asyncio
from collections.abc import Callable

from hydra_node.chain.contracts.client import ChainClient
from hydra_node.errors import HydraError
from hydra_node.events import Listener, Notice, Topic
from hydra_node.p2p.host import Host
from hydra_node.p2p.tasks import race
from hydra_node.roles.trainer.agent import Trainer
from hydra_node.roles.trainer.monitor import RETRY_SECONDS
from hydra_node.roles.trainer.options import TrainerOptions
from hydra_node.roles.trainer.pay import BannedError
from hydra_node.roles.trainer.selection import ChosenJob, JobFinder


async def train(
    host: Host,
    client: ChainClient,
    options: TrainerOptions,
    report: Listener,
    attend: Callable[[set[int]], None] = lambda _: None,
) -> None:
    """Earn by training the job that `options` selects or, with `options.follow`, every suitable job.

    Args:
        host: The running peer and its block store.
        client: A chain client with the trainer's wallet.
        options: The job, the stake and the resource limits.
        report: Receives the events. A job ends with `Done`, which has its totals.
        attend: Called with the jobs in progress whenever they change.

    Raises:
        BannedError: The trainer failed an audit. It takes no further job, but first finishes those in progress.
        HydraError: The job is invalid, or unsuitable for this machine or wallet. A follower only reports that.
    """
    finder = JobFinder(host, client, options, report, attend)
    if not options.follow:
        await Trainer(host, client, options, report, await finder.next_job()).run()
        return
    bans = asyncio.Queue[BannedError]()

    async def finish(trainer: Trainer) -> None:
        job_id = trainer.job.job_id
        try:
            await trainer.run()
        except HydraError as error:
            report(Notice(f"job {job_id}: {error}", Topic.JOB_FAILED, job=job_id))
            finder.defer(job_id, RETRY_SECONDS)
            if isinstance(error, BannedError):  # this machine may be faulty
                bans.put_nowait(error)
        finder.release(job_id)
        trainer.idle.set()

    async with asyncio.TaskGroup() as group:
        while True:
            found: ChosenJob | BannedError = await race(bans.get(), finder.next_job())
            if isinstance(found, BannedError):
                break
            trainer = Trainer(host, client, options, report, found)
            working = group.create_task(finish(trainer))
            try:
                await trainer.idle.wait()
            except asyncio.CancelledError:  # the group would not pass on a second Ctrl-C, which skips the handover
                working.cancel()
                await asyncio.wait([working])
                raise
    raise found

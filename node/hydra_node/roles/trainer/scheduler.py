"""Train several jobs in one process: one at a time, while earlier ones await their settlement."""

import asyncio
from collections.abc import Callable
from dataclasses import replace

from hydra_node.chain.contracts.client import ChainClient
from hydra_node.errors import HydraError
from hydra_node.p2p.host import Host
from hydra_node.protocol.jobs import disk
from hydra_node.roles.trainer.agent import JOB_RETRY_SECONDS, BannedError, SharedState, Trainer, TrainerOptions
from hydra_node.roles.trainer.reporting import Reporter
from hydra_node.roles.trainer.requests import clear_requests, take_request
from hydra_node.roles.trainer.rpc_retry import POLL_SECONDS


async def train(
    host: Host, client: ChainClient, options: TrainerOptions, report: Reporter, attend: Callable[[set[int]], None]
) -> None:
    """Train the job of `options` and those that other commands request; with `options.follow`, every suitable job.

    `attend` is called with the jobs in progress, at first and on every change. Each job ends with a `done` event.

    Raises:
        HydraError: The first error of `Trainer.run`, once all other jobs have ended. With `options.follow`, a job's
            failure is only reported, except for a ban.
    """
    shared, errors = SharedState(attend), list[HydraError]()
    running: dict[asyncio.Task[None], Trainer] = {}

    async def run(trainer: Trainer, chosen: TrainerOptions) -> None:
        try:
            result = await trainer.run()
            if options.follow:
                await asyncio.to_thread(disk.discard_job, host.store, options.folder, result.job_id)
            totals = {"steps": result.steps, "claimed_wei": result.claimed, "samples": result.samples}
            report("done", "", {"job": result.job_id, **totals})
        except HydraError as error:
            if options.follow or chosen is not options:
                report("job_failed", f"job {trainer.job_id}: {error}", {"job": trainer.job_id})
                shared.defer(trainer.job_id)
            if isinstance(error, BannedError) or not options.follow:
                errors.append(error)
            elif not trainer.job_id:
                await asyncio.sleep(JOB_RETRY_SECONDS)
        if options.follow:
            shared.release(trainer.job_id)

    def start(chosen: TrainerOptions) -> None:
        trainer = Trainer(host, client, chosen, report, shared=shared)
        running[asyncio.create_task(run(trainer, chosen))] = trainer

    clear_requests(options.folder)
    attend(shared.jobs)
    start(options)
    try:
        while running:
            done, _ = await asyncio.wait(running, timeout=POLL_SECONDS, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                del running[task]
                if not task.cancelled():
                    task.result()
            banned = any(isinstance(error, BannedError) for error in errors)
            for task in [task for task, each in running.items() if banned and not each.job_id]:
                task.cancel()
            if banned or not all(each.idle or (options.follow and not each.job_id) for each in running.values()):
                continue
            chosen = {each.job_id for each in running.values()} - {0}
            # A job that is only being examined may still be skipped, so its request waits.
            if request := take_request(options.folder, shared.jobs - chosen):
                if request[0] not in chosen:
                    start(replace(options, job_id=request[0] or None, stake=request[1], follow=False))
            elif options.follow and all(each.job_id for each in running.values()):
                start(options)
    finally:
        for task in running:
            task.cancel()
        await asyncio.gather(*running, return_exceptions=True)
    if errors:
        raise errors[0]

"""Assemble and run the dashboard: its server, the peer that fetches for it, and the loop that runs its tasks."""

import asyncio
import contextlib
import logging
import secrets
import ssl
from collections.abc import Callable, Sequence
from functools import partial
from ipaddress import ip_address
from pathlib import Path

from hydra_node.chain.bindings.events import Revoked
from hydra_node.chain.rpc.client import RETRY_SECONDS
from hydra_node.client.client import Client
from hydra_node.daemon.activity import TrainerState
from hydra_node.dashboard.actions import ExportDataset, ExportModel, StartVolunteer
from hydra_node.dashboard.group import own_trainer_state
from hydra_node.dashboard.reviews import ReviewApi
from hydra_node.dashboard.server import Dashboard
from hydra_node.dashboard.tasks import SavedTask, TaskRunner, TaskState
from hydra_node.dashboard.training import is_trained
from hydra_node.dashboard.view import ChainWatcher
from hydra_node.errors import HydraError
from hydra_node.events import DashboardStarted, Listener
from hydra_node.gateway.server import listen_url, load_certificate
from hydra_node.hosting.certificate import ensure_certificate
from hydra_node.p2p.host import parse_listen
from hydra_node.roles.participant.withdrawals import network_name
from hydra_node.roles.sponsor.campaigns.review.ledger import ReviewLedger
from hydra_node.session.node import WalletNode
from hydra_node.session.operation import Operation
from hydra_node.system import filesystem

WEB = "127.0.0.1:0"
"""The dashboard's default address, which is any free port on loopback.

On a fixed port, another user of the computer could pose as the dashboard while it is down, and so steal its key.
"""
TASK_CHECK_SECONDS = 2.0

_log = logging.getLogger(__name__)


def run_dashboard(client: Client, *, web: str = WEB, keystores: Sequence[Path] = ()) -> Operation[None]:
    """Serve the dashboard, a web page for following and running jobs, in the background until it is canceled.

    The event `DashboardStarted` has its secret link.

    Args:
        client: Whose jobs the dashboard shows. On a hosted network, the dashboard also acts as this client.
        web: HOST:PORT of the page. Anywhere but on loopback, it is served with HTTPS and a certificate of its own.
        keystores: The directories of the wallets to show by name. Default: the client's.
    """
    address, port = parse_listen(web)
    key = secrets.token_urlsafe(24)  # new for each run, so that a key which has leaked expires
    session = client.session
    wallets = partial(session.wallet_names, keystores)
    home = session.config.home
    chain = session.connect(signing=False, daemon=True)
    chain.history.refresh()
    # A host that restores a backup gives the later numbers to other jobs, which must not get these jobs' models.
    rollbacks = chain.history.rollbacks
    restores = [each.lost_hash[-8:] for each in rollbacks[-1:]]
    folder = filesystem.private_directory(home / "dashboard" / "-".join([network_name(chain), *restores]))
    tls: ssl.SSLContext | None = None
    if not ip_address(address).is_loopback:
        tls = load_certificate(ensure_certificate(folder / "page.pem", "hydra.local"), None)

    async def serve(report: Listener) -> None:
        async with contextlib.AsyncExitStack() as stack:
            host = await stack.enter_async_context(WalletNode(session).guest(chain))
            chain.rpc.outages.patience = RETRY_SECONDS  # from now on, the page shows an outage and asks again
            watcher = stack.enter_context(contextlib.closing(ChainWatcher(chain, host.ipfs, wallets, home)))
            runner = TaskRunner(folder, session.config.environment())
            stack.enter_context(runner.running())
            reviews = ReviewApi(ReviewLedger.of(home, chain), wallets, watcher.names, runner.expire)
            server = Dashboard(client, watcher, runner, reviews, key)
            async with server.running(address, port, tls) as chosen:
                url = f"{listen_url(address, chosen, secure=tls is not None)}#key={key}"
                report(DashboardStarted(f"press Ctrl-C to stop; the dashboard is at {url}", url))
                await _keep_tasks_going(runner, watcher, client, until=lambda: chain.history.rollbacks != rollbacks)
                raise HydraError("the host has restored a backup", remedy="start the dashboard again")

    return session.start(serve, daemon=chain)


async def _keep_tasks_going(
    runner: TaskRunner, watcher: ChainWatcher, client: Client, until: Callable[[], bool]
) -> None:
    """Resume interrupted tasks, and export each job that the page has started, whether or not the page is open."""
    # If the page has lent this computer, a restart must not leave a job waiting for it all night.
    lending = SavedTask(runner.folder / StartVolunteer().task_name)
    if lending.is_done:
        runner.start(StartVolunteer())
    while not until():
        try:
            runner.resume_interrupted()
            if lending.is_done and await asyncio.to_thread(own_trainer_state, client) is TrainerState.STOPPED:
                runner.delete(lending)  # since its owner has ended that
            await asyncio.to_thread(_expire_withdrawn, runner, watcher)
            for export in await asyncio.to_thread(_due_exports, runner, watcher):
                runner.start(export)
        except (HydraError, OSError) as error:
            _log.warning("the dashboard's tasks are delayed: %s", error)
        await asyncio.sleep(TASK_CHECK_SECONDS)


def _expire_withdrawn(runner: TaskRunner, watcher: ChainWatcher) -> None:
    """Delete each download of a dataset from which somebody has withdrawn since it was prepared."""
    for _, action, status in runner.tasks().values():
        if isinstance(action, ExportDataset) and status.state is TaskState.DONE:
            with watcher.snapshot(overview=True) as view:
                withdrawals = len(view.history.find(Revoked, job_id=action.number))
            if withdrawals > status.result.get("withdrawals", 0):
                runner.expire(action.number)


def _due_exports(runner: TaskRunner, watcher: ChainWatcher) -> list[ExportModel]:
    """Return the exports to start: the first when training is over, and another when the job's audit is final."""
    due = []
    for _, action, status in runner.tasks().values():
        if not isinstance(action, ExportModel) or status.state is TaskState.RUNNING:
            continue
        is_waiting = status.state is TaskState.WAITING
        if not is_waiting and (action.has_job_ended or status.result.get("is_final")):
            continue
        with watcher.snapshot(overview=True) as view:
            job = view.projection.jobs.get(action.number)
            if job and (job.ended_at or (is_waiting and is_trained(view, action.number))):
                due.append(ExportModel(number=action.number, has_job_ended=bool(job.ended_at)))
    return due

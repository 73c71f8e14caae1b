"""Starts a trainer for a client or the daemon: with its stake, under its owner's limits, and with progress messages."""

import asyncio
import time
from dataclasses import dataclass, replace
from functools import partial

from msgspec import structs

from hydra_node.chain.amounts import Amount, Currency
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.enums import Kind, Role
from hydra_node.chain.tx.transactions import funding_remedy
from hydra_node.daemon.activity import Activity
from hydra_node.daemon.governor import CHECK_SECONDS, Governor
from hydra_node.errors import InvalidOptionError
from hydra_node.escrow.listing import require_job
from hydra_node.events import Event, Joined, Listener, Notice, Step, Topic
from hydra_node.funds.account import confirm_stake, positive_amount
from hydra_node.networks.computers import core_speed, keep_host_informed
from hydra_node.p2p.host import Host
from hydra_node.p2p.node.peer import PeerOptions
from hydra_node.p2p.tasks import in_background
from hydra_node.protocol.access import awaits_confirmation
from hydra_node.protocol.jobs.registration import require_open
from hydra_node.protocol.terms import usual_stake
from hydra_node.session.config import Config, LimitSource
from hydra_node.session.limits import STRANGER_UPLOAD_LIMIT, Limits
from hydra_node.session.node import WalletNode
from hydra_node.session.operation import Operation
from hydra_node.session.recovery import Recovery, retry_after_restore
from hydra_node.session.registry import Registration
from hydra_node.session.session import Session
from hydra_node.system import terminal
from hydra_node.system.options import options_of
from hydra_node.system.sandbox import confinement
from hydra_node.trainer.agent import train
from hydra_node.trainer.options import TrainerOptions

PROGRESS_SECONDS = 5.0
TRAINER_PEER = PeerOptions(relay_limit=0, stranger_limit=STRANGER_UPLOAD_LIMIT * 1e6)
"""The networking options of a trainer's node, which keep its upload bandwidth free for exchanging gradients.

The node relays no traffic for other peers, and limits the rate at which it uploads to unknown peers on the internet.
"""


def limit_source(config: Config, **arguments: object) -> LimitSource:
    """Return the reader of a trainer's resource limits, in which `arguments` such as `threads` override the settings.

    Raises HydraError if an argument or a setting is invalid.
    """
    accepted = [name for name, option in options_of(Limits).items() if option.style.offered]
    if unknown := arguments.keys() - accepted:
        raise InvalidOptionError(f"unknown argument {min(unknown)}", expected=f"a limit among {', '.join(accepted)}")
    source = LimitSource(config.home, arguments)
    source.read()  # fail before anything is staked
    return source


def start(
    session: Session, options: TrainerOptions, limits: LimitSource, stake: Amount, min_pay: Amount
) -> Operation[None]:
    """Check a trainer's options, have the user confirm its stake, and start it in a thread of this process.

    `stake` and `min_pay` are amounts as the user gives them. `Client.train` describes them.
    """
    if options.follow and options.job_id:
        raise InvalidOptionError("--job cannot be used with --follow", remedy="remove one of them")
    confinement.warn_if_unconfined(session.note, confinement.DeviceAccess.of(limits.read().device))
    client = session.connect(signing=True, daemon=True)
    if options.job_id is not None:
        require_job(client, options.job_id, Kind.TRAINING)
        require_open(client, options.job_id)
    least_pay = positive_amount(min_pay, client.currency) if min_pay != "" else None
    wei = confirm_stake(session, client, Role.TRAINER, stake)
    _warn_if_unfunded(session, client, wei)
    return start_confirmed(session, client, replace(options, stake=wei, min_pay=least_pay), limits)


def start_confirmed(
    session: Session, client: ChainClient, options: TrainerOptions, limits: LimitSource
) -> Operation[None]:
    """Start a trainer in a thread of this process, which takes the wallet's peer over from any background daemon.

    This asks the user nothing, so the stake in `options` must have been agreed to.
    """

    async def work(report: Listener) -> None:
        async with WalletNode(session).exclusive(client, TRAINER_PEER) as (host, me):
            peer = str(host.peer_id)
            report(Notice(f"peer {peer} at {host.address}", Topic.TRAINER_STARTED, details={"peer": peer}))
            await train_within(limits, host, client, options, session=session, me=me, report=report)

    return session.start(work, daemon=client)


async def train_within(
    limits: LimitSource,
    host: Host,
    client: ChainClient,
    options: TrainerOptions,
    *,
    session: Session,
    me: Registration,
    report: Listener,
) -> None:
    """Train on a running peer under the owner's resource limits, and retry after temporary failures.

    Changes to the limits take effect while it runs. The trainer's status is published for `volunteer status` and, on a
    hosted network, for the organizer. `me` is this process's entry in the registry, which lists the trainer's jobs.
    """
    activity = Activity.starting(limits.home, session.wallet_name, host.directory)
    # A trainer that shares its work with browsers bans them by its own results, which only a CPU's may do.
    governor = Governor(limits, activity, uses_cards=not options.remote, is_waiting=partial(awaits_confirmation, host))
    governed = replace(options, pause_reason=lambda: options.pause_reason() or governor.pause_reason)
    lines = ProgressLines(report, client.currency)

    def apply(now: Limits) -> None:
        memory_bytes = int(now.memory_limit * 1e6)
        governed.worker = replace(
            options.worker,
            device=now.device,
            threads=now.usable_threads,
            cpu_limit=now.cpu_limit,
            memory_limit=memory_bytes,
        )
        host.exchange.uploads.set_rate(now.upload_limit and now.upload_limit * 1e6)

    def observe(event: Event) -> None:
        governor.observe(event)
        lines.report(event)

    async def measure_speed() -> None:
        while client.rpc.host_key is not None and not governor.core_speed:  # only a host's sponsors learn it
            if governed.pause_reason():  # measuring loads Numba, which a host's page needs only once a tab is lent
                await asyncio.sleep(CHECK_SECONDS)
            else:
                governor.core_speed = await asyncio.to_thread(core_speed)

    async with governor.enforce_limits(apply):
        training = partial(train, host, client, governed, observe, lambda jobs: me.update(attending=tuple(jobs)))
        recovery = Recovery(host.directory, observe)
        reporting = keep_host_informed(session.endpoint(), governor.describe)
        async with in_background(recovery.watch_disk(), measure_speed(), reporting):
            await retry_after_restore(partial(recovery.run, training))


@dataclass
class ProgressLines:
    """Forwards a trainer's events to `listener`, and adds a line of progress to a `Step` event every few seconds."""

    listener: Listener
    currency: Currency
    _joined: Joined | None = None
    _next_line_at: float = 0.0

    def report(self, event: Event) -> None:
        """Forward one event of the trainer.

        A `Step` gets a message with the loss, the speed and the pay, if one is due.
        """
        if isinstance(event, Joined):
            self._joined = event
        if isinstance(event, Step) and self._joined:
            is_last = event.step + 1 == self._joined.steps
            if is_last or time.monotonic() >= self._next_line_at:
                self._next_line_at = time.monotonic() + PROGRESS_SECONDS
                event = structs.replace(event, message=self._describe(event, self._joined))
        self.listener(event)

    def _describe(self, step: Step, job: Joined) -> str:
        loss = "-" if step.loss is None else f"{step.loss:.4f}"
        return (
            f"step {step.step + 1} of {job.steps}, loss {loss}, "
            f"local batch {step.share} of {step.samples}, "
            f"peers {step.peers}, {step.samples_per_s:.1f} samples/s, "
            f"earned (pending) {self.currency.format(step.credited * job.rate_wei)}"
        )


def _warn_if_unfunded(session: Session, client: ChainClient, planned_stake: int) -> None:
    """Say at once what would keep this trainer out of every job. It keeps running, since funds may be on their way."""
    if not client.rpc.balance_of(client.address):
        remedy = funding_remedy(client.deployment.chain_id, client.address, "ether")
        session.note(f"warning: this wallet has no ether for gas, so it cannot join a job; {remedy}")
    stake = max(planned_stake, client.stakes.stake_of(Role.TRAINER, client.address))
    if stake < client.training.min_trainer_stake():
        usual = client.currency.format(usual_stake(client), "exact")
        remedy = f"restart with --stake {terminal.quote(usual)}"
        session.note(f"warning: this wallet has too little stake to join a job; {remedy}")

"""Follow a gateway's jobs on the chain: count its browsers' certified work, trace false results, and send the pay."""

import asyncio
import contextlib
import logging
import sqlite3
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import NoReturn

from hydra_node.chain.abi.reverts import RevertedError
from hydra_node.chain.bindings.events import Accused, JobEnded
from hydra_node.chain.contracts import actions
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.forwarder import loses_funds_at
from hydra_node.chain.contracts.poller import Urgency
from hydra_node.chain.rewards import claim
from hydra_node.errors import HydraError
from hydra_node.events import Listener, Notice, Topic
from hydra_node.gateway.pay.ledger import BrowserLedger, ClosedJob, JobPayroll, Payment
from hydra_node.gateway.pay.tracing import trace
from hydra_node.ipfs.blockstore import tags
from hydra_node.p2p.host import Host
from hydra_node.p2p.tasks import race
from hydra_node.protocol import settlements
from hydra_node.protocol.jobs.accusation_outcome import convictions
from hydra_node.protocol.jobs.certified_head import certified_head_of
from hydra_node.protocol.jobs.job_files import StoredJob, load_spec, pin_inputs
from hydra_node.protocol.jobs.segments import fetch_segment
from hydra_node.system.terminal import pluralize

PAYMENT_SECONDS = 3.0  # between looks at the ledger
RETRY_SECONDS = 30.0
REFUSED_RETRY_SECONDS = 3600.0
TRACE_SECONDS = 7 * 86_400  # after a job's end, for which a conviction that cannot be traced holds up its wages
_PARALLEL_TRANSFERS = 16
_log = logging.getLogger(__name__)


class Payouts:
    """Pays a gateway's browsers: it follows each job on the chain, and transfers the wages when the job has ended.

    All progress is in the ledger, so it goes on after a restart.

    Args:
        client: Chain client with the gateway's wallet, which sends the pay.
        host: The gateway's peer, which fetches the records of steps, the evidence of accusations, and settlements.
        ledger: The record of the browsers' work.
        report: Receives a `Notice` for each job that has ended, and for each browser that is found to have lied.
    """

    def __init__(self, client: ChainClient, host: Host, ledger: BrowserLedger, report: Listener) -> None:
        self._client = client
        self._host = host
        self._ledger = ledger
        self._report = report
        self._retry_at: dict[str, float] = {}  # by the description of what failed, in monotonic time
        self._traced_jobs: set[int] = set()  # in which a browser has caused a conviction
        self._followed = asyncio.Event()

    async def run(self) -> None:
        """Follow the gateway's jobs and send the due payments to browsers, until canceled.

        Payments have a loop of their own, because a stranger can make any download time out, which would delay them.
        """
        await race(self._follow_chain(), self._keep_paying())

    async def until_liar_is_traced(self) -> None:
        """Wait until a false training step, for which validators convicted the gateway, is traced to a browser.

        That shows that the gateway's own machine is not faulty, so its trainer waits for this before it stakes again.
        Each traced conviction lets only one call return.
        """
        while not self._traced_jobs:
            self._followed.clear()
            await self._followed.wait()
        self._traced_jobs.pop()

    def owed(self) -> int:
        """Return the wei in the gateway's wallet that belong to its browsers, and must not be staked or spent.

        Blocking.
        """
        client = self._client
        wages = 0
        # Read in the order in which money leaves, so that a job that closes meanwhile is not missed.
        for job_id, payroll in self._ledger.payrolls().items():
            certified = sum(wei for signer, wei in payroll.wages.items() if signer not in payroll.liars)
            wages += min(certified, client.escrow.claimed(job_id, client.address))
        return wages + self._ledger.saved() + sum(payment.wei for payment in self._ledger.payments())

    def keep_inputs(self, job_id: int) -> StoredJob:
        """Pin a job's model and data until its browsers are paid, and return the job. Blocking.

        Finding the browser behind a false step needs these files, possibly after the trainer has deleted its own copy.
        """
        spec, terms = load_spec(self._client, self._host.ipfs, job_id, tag=_tag(job_id))
        pin_inputs(self._host.ipfs, spec, _tag(job_id))
        return StoredJob(job_id, spec, terms)

    def follow_jobs(self) -> None:
        """Bring each open job's payroll up to date with the chain. Blocking, and safe to repeat.

        This counts newly certified work, traces any conviction of the gateway to a browser, and closes the jobs that
        have ended.
        """
        for job_id, payroll in self._ledger.payrolls().items():
            # Closing cannot be undone, so it waits until no reorganization can revive the job.
            ended = self._client.history.find(JobEnded, job_id=job_id, final=True)
            self._try(f"count the wages of job {job_id}", partial(self._count_wages, job_id, payroll))
            # After the end has been read, so that no accusation can slip in between.
            is_traced = self._trace_conviction(job_id, payroll)
            if ended and (is_traced or self._client.history.now > ended[0].timestamp + TRACE_SECONDS):
                self._try(f"close job {job_id}", partial(self._close, job_id))

    def send_payments(self) -> None:
        """Transfer the due payments to the browsers' addresses. Blocking.

        It is safe to repeat, even after a crash, because each transfer is sent under an idempotency key.
        """

        def transfer(payment: Payment) -> None:
            recipient = self._ledger.recipient(payment.signer)
            if loses_funds_at(self._client.deployment, recipient):  # a visitor may paste the token's address
                recipient = payment.signer
            actions.transfer(self._client, recipient, payment.wei, f"browser-pay/{payment.id}")
            self._ledger.mark_sent(payment)

        def send(payment: Payment) -> None:
            # The token may block an address, which must not hold up the others.
            self._try(f"send payment {payment.id[:8]} for {payment.signer}", partial(transfer, payment))

        with ThreadPoolExecutor(_PARALLEL_TRANSFERS, "payout") as threads:
            list(threads.map(send, self._ledger.payments()))

    async def _follow_chain(self) -> NoReturn:
        updates = self._client.poller.subscribe()
        while True:
            with contextlib.suppress(HydraError):  # the gateway's trainer reports an outage
                await updates.next(Urgency.IDLE)
            await asyncio.to_thread(self._try, "follow the jobs", self.follow_jobs)
            self._followed.set()
            await asyncio.sleep(PAYMENT_SECONDS)

    async def _keep_paying(self) -> NoReturn:
        while True:
            await asyncio.to_thread(self._try, "pay the browsers", self.send_payments)
            await asyncio.sleep(PAYMENT_SECONDS)

    def _try(self, purpose: str, action: Callable[[], None]) -> bool:
        """Run an action unless it has failed recently, and return whether it has now succeeded."""
        if time.monotonic() < self._retry_at.get(purpose, 0.0):
            return False
        try:
            action()
        except (HydraError, OSError, sqlite3.Error) as error:
            delay = REFUSED_RETRY_SECONDS if isinstance(error, RevertedError) else RETRY_SECONDS
            _log.warning("could not %s, and will try again in %.0f s: %s", purpose, delay, error)
            self._retry_at[purpose] = time.monotonic() + delay
            return False
        self._retry_at.pop(purpose, None)
        return True

    def _count_wages(self, job_id: int, payroll: JobPayroll) -> None:
        # Only final certificates count, or a reorganization could take away pay that a visitor was promised.
        for certification in certified_head_of(self._client.history, job_id, final=True).certifications[
            payroll.segments :
        ]:
            paid_samples = {}
            for step in fetch_segment(self._host.ipfs, certification):
                samples = dict(zip(step.record.contributors, step.record.samples, strict=False))
                paid_samples[step.record.step] = samples.get(self._host.peer_id, 0)
            self._ledger.certify(job_id, paid_samples)

    def _trace_conviction(self, job_id: int, payroll: JobPayroll) -> bool:
        """Find the browser behind the accusation that has slashed the gateway, if any.

        Return False if that remains to be done.

        No other accusation is read: anybody can name a file that is forged, or that never arrives.
        """
        history = self._client.history
        wallet = self._client.address
        accused = convictions(history, job_id).get(wallet)
        is_convicted = accused is not None or wallet in certified_head_of(history, job_id).expelled
        if is_convicted and not payroll.is_convicted:
            self._ledger.mark_convicted(job_id)
        if accused is None or payroll.is_traced:
            return True
        return self._try(f"trace the conviction in job {job_id}", partial(self._trace, accused))

    def _trace(self, accused: Accused) -> None:
        job = self.keep_inputs(accused.job_id)
        liars = trace(self._host.ipfs, self._ledger, job, self._host.peer_id, accused.cid)
        self._ledger.ban(job.job_id, liars, ends_trace=True)
        for signer in sorted(liars):
            self._traced_jobs.add(job.job_id)
            text = f"job {job.job_id}: browser {signer} caused the false step; it is banned, and not paid for the job"
            self._report(Notice(text, Topic.LIAR_TRACED, job=job.job_id))

    def _close(self, job_id: int) -> None:
        client = self._client
        paid_steps = 0
        rounds = settlements.settled_rounds(client.history, job_id)
        if rounds:
            document = settlements.read(self._host.ipfs, rounds[-1])
            paid_steps = document.steps
            claim(client, document.tree(rounds[-1]), client.address)  # its trainer may have stopped
        earned = client.escrow.claimed(job_id, client.address)
        tags.discard(self._host.store, lambda name: name.startswith(f"{_tag(job_id)}/"))
        self._report(self._describe(job_id, earned, self._ledger.close_job(job_id, paid_steps, earned)))

    def _describe(self, job_id: int, earned: int, closed: ClosedJob) -> Notice:
        show = self._client.currency.format
        payroll = closed.payroll
        saved = self._ledger.saved()
        text = (
            f"job {job_id}: the gateway earned {show(earned)}, of which {show(closed.wages)} belong to browsers."
            f" They computed {payroll.delegated:,} samples, and the gateway {payroll.computed:,},"
            f" with {payroll.checked:,} checks"
        )
        if payroll.liars:
            text += f". It banned {pluralize(len(payroll.liars), 'browser')}"
        if saved:
            text += f". Leave {show(saved)} in the wallet: this is pay that is still too small to send"
        pay = {"browsers_wei": closed.wages, "own_wei": earned - closed.wages}
        work = {"delegated": payroll.delegated, "checked": payroll.checked, "banned": len(payroll.liars)}
        return Notice(text, Topic.GATEWAY_RESULT, job=job_id, details=pay | work)


def _tag(job_id: int) -> str:
    return f"gateway/{job_id}"

"""A trainer's side of the committee's rounds: check each proposed result, and claim each final one."""

import asyncio
import threading

from hydra_node.chain.abi.reverts import TokenRefusedError
from hydra_node.chain.bindings.events import ResultProposed, RoundOpened, RoundSettled, TrainerBanned
from hydra_node.chain.contracts import lifecycle
from hydra_node.chain.rewards import RewardTree, claim
from hydra_node.chain.rpc.clock import format_timestamp
from hydra_node.errors import HydraError
from hydra_node.events import Claimed, Notice, PaySettled, ResultAdverse, Topic
from hydra_node.ipfs.errors import StorageError
from hydra_node.p2p.host import Host
from hydra_node.protocol import settlements
from hydra_node.protocol.jobs import registration
from hydra_node.protocol.jobs.head import head_of
from hydra_node.protocol.jobs.segments import InvalidEvidenceError, certified_samples
from hydra_node.protocol.settlements import InvalidSettlementError, Penalty, TrainerStatement
from hydra_node.roles.trainer.monitor import RETRY_SECONDS, JobMonitor


class BannedError(HydraError):
    """The trainer failed an audit, so it was slashed and removed from the job."""


class JobEarnings:
    """What the job of `monitor` owes this trainer.

    Attributes:
        statement: What the latest final result says about this trainer.
    """

    def __init__(self, host: Host, monitor: JobMonitor) -> None:
        self.statement = TrainerStatement(monitor.client.address)
        self._host = host
        self._monitor = monitor
        self._client = monitor.client
        self._job_id = monitor.job_id
        self._claiming = threading.Lock()  # the thread of a canceled task may still be claiming
        self._explained: RoundSettled | None = None

    @property
    def is_banned(self) -> bool:
        return bool(self._client.history.find(TrainerBanned, job_id=self._job_id, trainer=self._client.address))

    async def follow_rounds(self) -> None:
        """Review each result that can still be appealed, and claim after each final one, until canceled."""
        reviewed = claimed = None
        while True:
            await self._monitor.next_poll()
            stage = settlements.round_stage(self._client.history, self._job_id)
            rounds = settlements.settled_rounds(self._client.history, self._job_id)
            try:
                if isinstance(stage, ResultProposed) and stage != reviewed:
                    await self.review(stage)
                    reviewed = stage
                if rounds and rounds[-1] != claimed:
                    await self._claim(rounds[-1])
                    claimed = rounds[-1]
            except (HydraError, OSError) as error:
                self._monitor.report(Notice(f"job {self._job_id}: {error}", Topic.SETTLEMENT_UNAVAILABLE))
                await asyncio.sleep(RETRY_SECONDS)

    async def claim_all(self) -> int:
        """Release the stake and claim, once the job has ended. Return the wei that it has paid in all."""
        client = self._client
        await asyncio.to_thread(registration.release_ended, client)
        rounds = settlements.settled_rounds(client.history, self._job_id)
        if not (rounds and rounds[-1].result.last):
            reason = lifecycle.end_reason(client.history, self._job_id)
            self._monitor.report(
                Notice(f"job {self._job_id} ended: {reason}. Unsettled work is unpaid", Topic.JOB_EXPIRED)
            )
        if not rounds:
            return 0
        await self._claim(rounds[-1])
        paid = await asyncio.to_thread(client.escrow.claimed, self._job_id, client.address)
        self._monitor.report(Claimed(f"{client.currency.format(paid)} claimed", amount_wei=paid))
        return paid

    def raise_if_banned(self) -> None:
        if self.is_banned:
            offence = self.statement.offence or "failed an audit"
            unstake = self._client.command("unstake")
            raise BannedError(
                f"{self._client.address} was banned from job {self._job_id} and slashed: it {offence}",
                remedy=f"check this machine's hardware; withdraw the remaining stake with: {unstake}",
            )

    async def review(self, proposed: ResultProposed) -> None:
        """Warn of a result that slashes or underpays this trainer. Appealing is left to the operator."""
        try:
            complaint = await asyncio.to_thread(self._complaint, proposed)
        except (StorageError, InvalidSettlementError, InvalidEvidenceError) as error:
            complaint = f"could not be checked ({error.what})"
        if complaint:
            text = (
                f"job {self._job_id}: the proposed result {complaint}. If it is wrong, run before"
                f" {format_timestamp(proposed.appeal_end)}: hydra-validator verify {self._job_id} --appeal"
            )
            self._monitor.report(ResultAdverse(text, appeal_end=proposed.appeal_end))

    def _complaint(self, proposed: ResultProposed) -> str | None:
        client = self._client
        wallet = client.address.lower()
        if any(Penalty.decode(each).culprit == wallet for each in proposed.result.penalties):
            return "slashes this trainer"

        document = settlements.read(self._host.ipfs, proposed)
        (opened,) = client.history.find(RoundOpened, job_id=self._job_id, round=proposed.round)
        head = head_of(client.history, self._job_id, before=opened)
        if document.steps < head.step:
            return f"pays for {document.steps:,} of {head.step:,} certified steps"

        samples = certified_samples(self._host.ipfs, head.certifications)[self._host.peer_id]
        earned = samples * client.training.terms(self._job_id).rate_per_sample
        paid = document.rewards().get(wallet, 0)
        if paid < earned:
            return f"pays this trainer {client.currency.format(paid)} instead of {client.currency.format(earned)}"
        return None

    async def _claim(self, settled: RoundSettled) -> None:
        document = await asyncio.to_thread(settlements.read, self._host.ipfs, settled)
        self.statement = document.statement(self._client.address)
        if settled != self._explained:
            self._explained = settled
            text = f"job {self._job_id}: {self.statement.explain()}"
            self._monitor.report(PaySettled(text, settled.result.last, round=settled.round, **self.statement.summary()))
            if self.is_banned:
                self._monitor.report(Notice(f"banned from job {self._job_id}", Topic.BANNED))
        try:
            await asyncio.to_thread(self._send_claim, document.tree(settled))
        except TokenRefusedError as error:
            text = f"job {self._job_id}: {error}. The pay stays in escrow for: {self._client.command('claim')}"
            self._monitor.report(Notice(text, Topic.CLAIM_REFUSED))

    def _send_claim(self, tree: RewardTree) -> None:
        with self._claiming:
            if self._client.escrow.ledger(self._job_id).root == tree.root:  # otherwise a later round has replaced it
                claim(self._client, tree, self._client.address)

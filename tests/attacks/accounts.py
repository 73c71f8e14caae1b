"""The accounts of a finished training job, and the invariants that hold whatever was attacked."""

import asyncio
from collections import Counter
from collections.abc import Collection
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory

from hydra_node.chain.bindings.events import Accepted, JobEnded, JobOpened, JobUpdated, Slashed
from hydra_node.compute.engine.state import TrainState
from hydra_node.protocol import settlements
from hydra_node.protocol.jobs import certification_timing
from hydra_node.protocol.jobs.certified_head import LEAD_SEGMENTS
from hydra_node.protocol.jobs.registration import enrollment_of
from hydra_node.protocol.jobs.segments import certified_samples
from hydra_node.runner import verification
from hydra_node.runner.checkpoints import KeptCheckpoints
from hydra_node.runner.sandbox import JobSandbox
from tests.support.validator.audited_job import FEE, AuditedJob

TICKETS = 18
ROUNDING = 1000  # wei; each payment of a fee is rounded down


@dataclass(frozen=True)
class Accounts:
    """How a job ended. Amounts are in wei and by name.

    Attributes:
        attackers: Those who deviated.
        profit: The change of everyone's tokens and stake.
        due: What it would be without an attack, for the same certified work: pay, a share of the fee, or their cost.
        document: The last round's document.
    """

    attackers: Collection[str]
    profit: dict[str, int]
    due: dict[str, int]
    document: settlements.SettlementDocument

    def gain(self, *names: str) -> int:
        return sum(self.profit[name] - self.due[name] for name in names)

    def row(self, *attackers: str) -> dict[str, object]:
        """Return the arguments of the fixture `outcome`, for some of the attackers or for all."""
        losses = (-self.gain(name) for name in self.profit if name not in self.attackers)
        return {
            "attacker_gain": self.gain(*attackers or self.attackers),
            "honest_loss": sum(loss for loss in losses if loss > ROUNDING),
            "parties": self.profit,
        }


async def close_accounts(job: AuditedJob, *attackers: str, is_cut_short: bool = False) -> Accounts:
    """Wait for the end of a job, let everyone claim, and check docs/protocol.md#invariants.

    Args:
        job: The job.
        attackers: The names of those who deviated.
        is_cut_short: Whether a captured committee has certified a segment that cannot be paid.
    """
    history, job_id = job.sponsor.history, job.job.job_id
    ended = await job.event(JobEnded)
    assert ended.timestamp <= history.find(JobUpdated)[0].job.expiry, "I6: the job ends within its first bound"

    document = await job.settled(settlements.settled_rounds(history, job_id)[-1].round)
    profit = {name: await job.profit(name) for name in job.names}
    held = await asyncio.to_thread(job.sponsor.token.balance_of, job.sponsor.escrow.address)
    assert held == await asyncio.to_thread(job.sponsor.escrow.burned), "everything was paid, refunded or burned"

    honest = {job.client(name).address for name in job.names if name not in attackers}
    slashed = {event.operator for event in history.find(Slashed)}
    assert not honest & (slashed | job.head.expelled), "I1: only liars are slashed or expelled"

    pay = await asyncio.to_thread(_certified_pay, job, document.segments)
    assert is_cut_short or document.steps == job.head.step, "I2: all certified steps are paid"
    assert document.rewards() == {wallet.lower(): wei for wallet, wei in pay.items() if wei}, "I2: and nothing else"
    _assert_restarts_dropped_little(job, attackers)

    if job.job.spec.audit_rate == 1 and not is_cut_short:
        assert await first_false_step(job) is None, "I3: at a rate of 1, no false update passes"

    fees = {event.validator: FEE * event.weight // TICKETS for event in history.find(Accepted)}
    due = {name: pay[job.client(name).address] + fees.get(job.client(name).address, 0) for name in job.names}
    due["sponsor"] -= history.find(JobOpened)[0].opening_fee + FEE + pay.total()
    return Accounts(attackers, profit, due, document)


async def first_false_step(job: AuditedJob) -> tuple[verification.FalseCertifiedStep, TrainState] | None:
    """Replay the certified steps like `hydra-node job verify`. Return the first false one, and the state before it."""
    state = await asyncio.to_thread(TrainState.initial, job.job.program)
    with TemporaryDirectory() as folder, JobSandbox() as sandbox:
        certified = await asyncio.to_thread(
            verification.CertifiedJob.load, job.sponsor, job.host.ipfs, job.job.job_id, sandbox
        )
        saved = KeptCheckpoints(Path(folder))
        planned = verification.plan_stretches(certified, state, job.head.step, saved)
        state, false = await verification.StretchReplay(certified, planned, saved).run()
    return None if false is None else (false, state)


def _certified_pay(job: AuditedJob, segments: int) -> Counter[str]:
    wallets = enrollment_of(job.sponsor, job.job.job_id).wallets
    samples = certified_samples(job.host.ipfs, job.head.certifications[:segments])
    return Counter({wallets[peer]: count * job.job.terms.rate_per_sample for peer, count in samples.items()})


def _assert_restarts_dropped_little(job: AuditedJob, attackers: Collection[str]) -> None:
    kept_until = [*(restart.step for restart in job.head.restarts[1:]), job.head.step]  # for each launch
    lead = LEAD_SEGMENTS * certification_timing.segment_steps(job.job.spec, job.job.terms)
    for name, agent in job.agents.items():
        for step in [] if name in attackers else agent.reported("step"):
            assert step["step"] < kept_until[step["launch"] - 1] + lead, "I2: a restart drops at most two segments"

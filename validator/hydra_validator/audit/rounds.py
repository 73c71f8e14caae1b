"""A training job's settlement rounds, deadlines and rewards, derived from the chain."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence

from hydra_node import settlements
from hydra_node.chain.events.logs import Event
from hydra_node.chain.rewards.tree import NO_ROOT
from hydra_node.collective.protocol.ruling import Ruling
from hydra_node.collective.tensor.vectors import DTYPE
from hydra_node.jobs.admission import Roster, roster
from hydra_node.jobs.job import Job, swarm_id
from hydra_node.jobs.planning.estimate import audit_fees
from hydra_node.jobs.rulings import EVENTS as VERDICT_EVENTS
from hydra_node.jobs.rulings import arbiter_state
from hydra_node.storage.kubo.client import IpfsClient
from hydra_node.training.config.spec import parameter_count
from hydra_validator.audit.downloads import Downloads
from hydra_validator.audit.evidence import Evidence
from hydra_validator.audit.findings import Findings
from hydra_validator.audit.replay import PAID, Verdict
from hydra_validator.audit.sampling import block_after
from hydra_validator.audit.settlement import Settlement, Terms, Work, settle
from hydra_validator.audit.spool import Spool
from hydra_validator.audit.windows import Window, active_validators, contradicted, due, funded, overturned, windows
from hydra_validator.watch import Report, Watch, position

GRACE_WINDOWS = 10  # minimum wait for absent trainers after the last step, in posting windows
GRACE_FRACTION = 0.25  # additional wait, as a fraction of the training time
FINAL_SECONDS = 900  # age at which a block is safe from reorgs
_STAKE_EVENTS = ("Staked", "WithdrawRequested", "Withdrawn", "Slashed")
_MONEY_EVENTS = ("JobOpened", "ToppedUp", "Refunded")
_OUTCOME_EVENTS = ("Attested", "RoundSettled", "TrainerBanned", "RoundReopened")
_ROSTER_EVENTS = ("PeerBound", "TrainerJoined", "TrainerBanned")


class Rounds:
    """A read-only view of one job, identical for all validators."""

    def __init__(self, watch: Watch, ipfs: IpfsClient, job_id: int) -> None:
        self._watch = watch
        self._ipfs = ipfs
        self._job_id = job_id
        self._seeds: dict[bytes, bytes] = {}  # by the block of a post
        self._deployment = watch.client.deployment
        self._registry = self._deployment.address("TrainingRegistry")
        self.swarm = swarm_id(self._deployment.chain_id, self._registry, job_id)

    def posts(self) -> list[Event]:
        """Return the `RecordPosted` events in chain order."""
        return self._watch.find("RecordPosted", "TrainingRegistry", jobId=self._job_id)

    def drawn_posts(self) -> list[Event]:
        """Return the posts whose audit seed exists."""
        return [post for post in self.posts() if post.timestamp < self._watch.now]

    def due(self, job: Job, number: int, now: int) -> list[Window]:
        """Return the rounds up to `number`, or nothing while that one is still open at chain time `now`."""
        return due(windows(self.posts(), job.terms.post_seconds), number, now)

    def settled(self) -> list[Event]:
        return settlements.settled_rounds(self._watch.client.history, self._job_id)

    def reopened(self) -> int:
        """Return how many settlements were overturned."""
        return len(self._watch.find("RoundReopened", jobId=self._job_id))

    def downloads(self, job: Job, report: Report, ignored: Collection[bytes] = ()) -> Downloads:
        """Return a downloader for the job that treats the `ignored` digests as missing."""
        spool, tag = Spool(parameter_count(job.spec), ignored), evidence_tag(self._job_id)
        return Downloads(self._ipfs, spool, tag, lambda size: size / self._speed(job, self._watch.now), report)

    def evidence(self, job: Job, downloads: Downloads, report: Report, device: str = "cpu") -> Evidence:
        return Evidence(job, self.swarm, downloads, report, seed=self.seed, rule=self.ruling, device=device)

    def _speed(self, job: Job, at: int) -> float:
        """Return one validator's share of the slowest uplink, which also carries the all-reduce, in bytes/s."""
        return job.spec.min_link_speed / (len(active_validators(self._watch.all(*_STAKE_EVENTS), at)) + 1)

    def deadline(self, job: Job, findings: Findings, before: Event | None = None) -> int:
        """Return the chain time after which the job ends despite missing work, or 0 if there is nothing to wait for."""
        (opened,) = self._watch.find("JobOpened", "JobEscrow", jobId=self._job_id)
        latest = settlements.closing_time(opened)
        if findings.replay.steps < job.spec.steps:
            return latest
        if not findings.awaited - {*findings.offences, *self._roster(before).banned}:
            return 0
        started, trained = self.posts()[0].timestamp, self.posts()[findings.newest_post].timestamp
        segment = 2 * min(job.spec.round_steps, job.spec.steps) * DTYPE.itemsize * parameter_count(job.spec)
        grace = GRACE_WINDOWS * job.terms.post_seconds + GRACE_FRACTION * (trained - started)
        return min(latest, trained + int(grace + segment / self._speed(job, trained)))

    def ended(self) -> bool:
        """Return whether the last round is settled and has not been overturned."""
        return any(event.args["last"] for event in self.settled())

    def peers(self) -> dict[str, str]:
        """Return the wallet of every peer that ever joined."""
        known = self._roster()
        return {str(peer): wallet for peer, wallet in [*known.trainers.items(), *known.banned.items()]}

    def ruling(self) -> Ruling:
        """Return the takeovers recorded on chain."""
        ruled = arbiter_state(self._watch.all(*VERDICT_EVENTS), self._job_id)
        return Ruling(ruled.founder_peers(self._roster()))

    def seed(self, post: Event) -> bytes:
        """Return a post's audit seed. Raises NotDrawnYetError."""
        seed = self._seeds.get(post.block_hash)
        if seed is None:
            seed = block_after(self._watch.client.rpc, post.block)
            if self._watch.now > post.timestamp + FINAL_SECONDS:
                self._seeds[post.block_hash] = seed
        return seed

    async def settlement(
        self, job: Job, rounds: Sequence[Window], findings: Findings, *, before: Event | None = None
    ) -> Settlement:
        """Compute the settlement of `rounds[-1]`. If it is already settled, pass that event as `before`."""
        window, trainers = rounds[-1], self._roster(before)
        stakes, money = self._watch.all(*_STAKE_EVENTS), self._watch.all(*_MONEY_EVENTS)
        work = work_of(findings, trainers)
        last = not window.posts or window.cutoff > self.deadline(job, findings, before)
        reserved = job.spec.steps * job.spec.global_batch * job.terms.rate_per_sample
        fallen = overturned(self._watch.all(*_OUTCOME_EVENTS), self._job_id)
        wrong = [self._contradicted(each) | fallen.liars for each in rounds[:-1]]
        auditors = [_without(each, active_validators(stakes, n.cutoff)) for each, n in zip(wrong, rounds, strict=False)]
        # Fees are paid one round late. The last one cannot be, so it requires a clean record instead.
        auditors.append(_without(fallen.liars.union(*wrong), active_validators(stakes, window.cutoff)) if last else [])
        return settle(
            Terms(self._deployment.chain_id, self._job_id, job.terms.rate_per_sample, job.terms.audit_fee, reserved),
            window.number,
            work,
            auditors[: audit_fees(job.spec, validators=1)],
            previous=await self._previous(window.number),
            cap=funded(money, self._job_id, window.cutoff),
            banned=_without(fallen.victims, map(str.lower, trainers.banned.values())),
            last=last,
            covered=findings.replay.steps,
            missing=findings.missing,
        )

    def _contradicted(self, window: Window) -> set[str]:
        """Return the validators that forfeit a settled round's fee."""
        return contradicted(self._watch.all(*_OUTCOME_EVENTS), self._job_id, window.number)

    async def _previous(self, number: int) -> dict[str, int]:
        """Return the cumulative rewards before round `number`, in wei by account."""
        if number == 0:
            return {}
        event = self.settled()[number - 1]
        if bytes(event.args["root"]) == NO_ROOT:
            return {}
        document = await asyncio.to_thread(settlements.read, self._watch.client.history, self._ipfs, event)
        return {reward.account: reward.cumulative for reward in document.tree(event).rewards}

    def _roster(self, before: Event | None = None) -> Roster:
        """Return the roster now, or just `before` an event."""
        events = self._watch.all(*_ROSTER_EVENTS)
        if before is not None:
            events = [event for event in events if position(event) < position(before)]
        return roster(events, self._job_id, self._deployment.chain_id, self._registry)


def evidence_tag(job_id: int) -> str:
    """Return the name under which a validator pins a job's vectors."""
    return f"audit/{job_id}"


def _without(some: Collection[str], wallets: Iterable[str]) -> list[str]:
    return [who for who in wallets if who not in some]


def work_of(findings: Findings, trainers: Roster) -> list[Work]:
    """Group the findings by trainer."""
    samples: defaultdict[str, dict[str, dict[int, int]]] = defaultdict(dict)  # by peer, status and step
    judgements = findings.replay.judgements
    for key in {**judgements, **findings.held}:
        status, count = findings.held.get(key) or ("credited", judgements[key].samples)
        if status in {"credited", "pending"} and judgements[key].verdict not in PAID:
            status = "capped" if judgements[key].verdict is Verdict.CAPPED else "unverified"
        if count:
            samples[key[1]].setdefault(status, {})[key[0]] = count
    return [
        Work(
            wallet=wallet,
            peer=peer,
            credited=samples[peer].pop("credited", {}),
            pending=samples[peer].pop("pending", {}),
            unpaid={status: sum(steps.values()) for status, steps in samples[peer].items()},
            counts=findings.replay.counts(peer),
            offence=findings.offences.get(peer, ""),
            left_out=findings.left_out.get(peer, {}),
            undrawn=[record for (_, who), record in findings.undrawn.items() if who == peer],
        )
        for peer, wallet in sorted({**trainers.trainers, **trainers.banned}.items())
    ]

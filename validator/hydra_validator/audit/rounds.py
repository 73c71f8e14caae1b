"""The settlement rounds of one training job, as chain and store show them: what was settled, and what each is worth."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable, Sequence

from hydra_node.chain.bindings.structs import TrainingTerms
from hydra_node.chain.events.logs import Event
from hydra_node.chain.rewards.tree import NO_ROOT, RewardTree
from hydra_node.collective.protocol.ruling import Ruling
from hydra_node.jobs.admission import Roster, roster
from hydra_node.jobs.job import Job, swarm_id
from hydra_node.jobs.rulings import EVENTS as VERDICT_EVENTS
from hydra_node.jobs.rulings import arbiter_state
from hydra_node.storage.ipld.cid import Cid
from hydra_node.storage.kubo.client import IpfsClient
from hydra_validator.audit.findings import Findings
from hydra_validator.audit.replay import PAID, Replay, Verdict
from hydra_validator.audit.sampling import block_after
from hydra_validator.audit.settlement import Settlement, Terms, Work, settle
from hydra_validator.audit.windows import Window, active_validators, contradicted, due, funded, overturned, windows
from hydra_validator.watch import Watch, position

LATE_POSTS = 3  # times `postSeconds`: how long the last step's stragglers are waited for
EXTRA_PAID_ROUNDS = 2  # rounds with an audit fee beyond those that the steps need
FINAL_SECONDS = 900  # after so much chain time no block is reorganised away any more
_STAKE_EVENTS = ("Staked", "WithdrawRequested", "Withdrawn", "Slashed")
_MONEY_EVENTS = ("JobOpened", "ToppedUp", "Refunded")
_OUTCOME_EVENTS = ("Attested", "RoundSettled", "TrainerBanned", "RoundReopened")
_ROSTER_EVENTS = ("PeerBound", "TrainerJoined", "TrainerBanned")


class Rounds:
    """Reads only: whoever has the chain and the store finds the same."""

    def __init__(self, watch: Watch, ipfs: IpfsClient, job_id: int) -> None:
        self._watch = watch
        self._ipfs = ipfs
        self._job_id = job_id
        self._seeds: dict[bytes, bytes] = {}  # by the block of a post
        self._deployment = watch.client.deployment
        self._registry = self._deployment.address("TrainingRegistry")
        self.swarm = swarm_id(self._deployment.chain_id, self._registry, job_id)

    def posts(self) -> list[Event]:
        """The segments that trainers posted, in chain order."""
        return self._watch.find("RecordPosted", "TrainingRegistry", jobId=self._job_id)

    def windows(self, terms: TrainingTerms) -> list[Window]:
        """The rounds so far; the newest may still be open."""
        return windows(self.posts(), terms.post_seconds)

    def due(self, terms: TrainingTerms, number: int, now: int, *, complete: bool) -> Window | None:
        """Round `number`, if it can be settled at chain time `now`; `complete` as in `windows.due`."""
        return due(self.windows(terms), number, now, complete=complete, patience=LATE_POSTS * terms.post_seconds)

    def settled(self) -> list[Event]:
        """The settlements that stand, in order: a dispute takes its round back out, to be attested anew."""
        standing: list[Event] = []
        for event in self._watch.all("RoundSettled", "RoundReopened"):
            if event.args["jobId"] != self._job_id:
                continue
            if event.name == "RoundSettled":
                standing.append(event)
            else:
                standing.pop()
        return standing

    def ended(self) -> bool:
        """Whether the last round is settled, and stands."""
        return any(event.args["last"] for event in self.settled())

    def peers(self) -> dict[str, str]:
        """All who ever joined, with their wallets."""
        known = self._roster()
        return {str(peer): wallet for peer, wallet in [*known.trainers.items(), *known.banned.items()]}

    def ruling(self) -> Ruling:
        """Who took over the job's swarm when it had lost its majority."""
        ruled = arbiter_state(self._watch.all(*VERDICT_EVENTS), self._job_id)
        return Ruling(ruled.founder_peers(self._roster()))

    def seed(self, post: Event) -> bytes:
        """What draws the contributions that are audited of a post. Raises NotDrawnYetError."""
        seed = self._seeds.get(post.block_hash)
        if seed is None:
            seed = block_after(self._watch.client.rpc, post.block)
            if self._watch.now > post.timestamp + FINAL_SECONDS:
                self._seeds[post.block_hash] = seed
        return seed

    async def settlement(
        self, job: Job, rounds: Sequence[Window], findings: Findings, *, before: Event | None = None
    ) -> Settlement:
        """What the last of these rounds is worth; `before` is its settlement, if it has one already."""
        window, trainers = rounds[-1], self._roster(before)
        stakes, money = self._watch.all(*_STAKE_EVENTS), self._watch.all(*_MONEY_EVENTS)
        paid_rounds = -(-job.spec.steps // job.spec.round_steps) + EXTRA_PAID_ROUNDS
        work = work_of(findings, trainers)
        since = job.spec.steps - job.spec.round_steps
        last = findings.replay.steps == job.spec.steps and (
            not window.posts or not stragglers(findings.replay, work, since)
        )
        fallen = overturned(self._watch.all(*_OUTCOME_EVENTS), self._job_id)
        wrong = [self._contradicted(each) | fallen.liars for each in rounds[:-1]]
        auditors = [_without(each, active_validators(stakes, n.cutoff)) for each, n in zip(wrong, rounds, strict=False)]
        # A fee waits until its round is settled; the last one cannot, so it is for those who were never wrong.
        auditors.append(_without(fallen.liars.union(*wrong), active_validators(stakes, window.cutoff)) if last else [])
        return settle(
            Terms(self._deployment.chain_id, self._job_id, job.terms.rate_per_sample, job.terms.audit_fee),
            window.number,
            work,
            auditors[:paid_rounds],
            previous=await self._previous(window.number),
            cap=funded(money, self._job_id, window.cutoff),
            banned=_without(fallen.victims, map(str.lower, trainers.banned.values())),
            last=last,
            covered=findings.replay.steps,
        )

    def _contradicted(self, window: Window) -> set[str]:
        """Who attested something else of a settled round: it has no fee."""
        return contradicted(self._watch.all("Attested", "RoundReopened"), self._job_id, window.number)

    async def _previous(self, number: int) -> dict[str, int]:
        """What was settled before round `number`, from the document behind the root on chain."""
        if number == 0:
            return {}
        event = self.settled()[number - 1]
        root = bytes(event.args["root"])
        if root == NO_ROOT:
            return {}
        document = await asyncio.to_thread(self._ipfs.get_node, Cid.parse(str(event.args["evidenceCid"])))
        tree = RewardTree.from_document(self._job_id, document, root)
        return {reward.account: reward.cumulative for reward in tree.rewards}

    def _roster(self, before: Event | None = None) -> Roster:
        """Who trains and who is banned, now or `before` an event."""
        events = self._watch.all(*_ROSTER_EVENTS)
        if before is not None:
            events = [event for event in events if position(event) < position(before)]
        return roster(events, self._job_id, self._deployment.chain_id, self._registry)


def _without(some: Collection[str], wallets: Iterable[str]) -> list[str]:
    return [who for who in wallets if who not in some]


def work_of(findings: Findings, trainers: Roster) -> list[Work]:
    """What was found, gathered by trainer."""
    work = []
    for peer, wallet in sorted({**trainers.trainers, **trainers.banned}.items()):
        mine = {step: j for (step, who), j in findings.replay.judgements.items() if who == peer}
        credited = {step: j.samples for step, j in mine.items() if j.verdict in PAID and j.samples}
        owes = any(j.verdict is Verdict.WITHHELD for j in mine.values())
        offence, left_out = findings.offences.get(peer, ""), findings.left_out.get(peer, {})
        work.append(Work(wallet, peer, credited, findings.replay.counts(peer), offence, owes, left_out))
    return work


def stragglers(outcome: Replay, work: Sequence[Work], since: int) -> set[str]:
    """Honest peers who may still show something: work of the steps from `since` on, or a drawn contribution."""
    cheats = {entry.peer for entry in work if entry.offence}
    late = {
        peer
        for (step, peer), judgement in outcome.judgements.items()
        if step >= since and judgement.samples and judgement.verdict is Verdict.UNAVAILABLE
    }
    return (late | {entry.peer for entry in work if entry.owes}) - cheats

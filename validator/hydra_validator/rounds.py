"""The scoring agent: runs a campaign's commit-reveal round from opening to tally.

Every step reads the chain first, so the agent can restart at any point. The vote and its salt are persisted before
the commitment is sent.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection
from dataclasses import dataclass

from hydra_node.campaigns.keys import KeyExchange
from hydra_node.chain.abi.reverts import RevertedError
from hydra_node.chain.amounts import pluralize
from hydra_node.chain.bindings.structs import Campaign
from hydra_node.chain.enums import RoundState
from hydra_node.chain.events.logs import Event
from hydra_node.chain.rewards.tree import RewardTree
from hydra_node.chain.wallet.secrets import SecretStore, Value
from hydra_node.errors import HydraError
from hydra_node.logs import bind_context
from hydra_node.storage.kubo.client import IpfsClient
from hydra_validator.gather import NO_KEYS, UNAVAILABLE, Gathered, gather
from hydra_validator.scoring.pieces import using
from hydra_validator.scoring.report import Document, Round, build
from hydra_validator.scoring.score import CampaignScore, score_campaign, seed_of
from hydra_validator.watch import DeadlinePassedError, Report, Watch

FETCH_SHARE = 0.4  # of the commit window, for payloads to arrive; the rest is for scoring and committing
RETRY_SECONDS = 2.0
MAX_RETRY_SECONDS = 30.0


@dataclass(frozen=True, slots=True)
class Vote:
    """A validator's committed result and the salt needed to reveal it."""

    root: bytes
    total: int
    evidence: str
    salt: bytes


class ScoringAgent:
    """Scores the campaigns of one deployment for one validator."""

    def __init__(
        self,
        watch: Watch,
        ipfs: IpfsClient,
        exchange: KeyExchange,
        secrets: SecretStore,
        report: Report,
        *,
        campaigns: Collection[int] = (),
        cluster: str = "",
    ) -> None:
        self._watch = watch
        self._client = watch.client
        self._ipfs = ipfs
        self._exchange = exchange
        self._secrets = secrets
        self._report = report
        self._only = frozenset(campaigns)
        self._cluster = cluster

    async def run(self) -> None:
        """Score all selected campaigns until canceled. A failure in one does not affect the others."""
        seen: set[int] = set()
        async with asyncio.TaskGroup() as group:
            while True:
                job = await self._watch.until(lambda: self._unseen(seen), "a campaign")
                seen.add(job)
                group.create_task(self._follow(job), name=f"campaign {job}")

    def _unseen(self, seen: set[int]) -> int | None:
        for event in self._watch.find("CampaignOpened", "SubmissionRegistry"):
            job = int(event.args["jobId"])
            if job not in seen and (not self._only or job in self._only):
                return job
        return None

    async def _follow(self, job: int) -> None:
        bind_context(job=job)
        pause = RETRY_SECONDS
        while True:
            try:
                return await self.score(job)
            except HydraError as error:
                self._report("scoring_failed", str(error), {"job": job})
            await asyncio.sleep(pause)
            pause = min(2 * pause, MAX_RETRY_SECONDS)

    async def score(self, job: int) -> None:
        """Drive a campaign's scoring to completion, resuming from its on-chain state."""
        await self._discard_stale_votes(job)
        if self._is_over(job):
            return
        campaign = await asyncio.to_thread(self._client.submissions.campaign, job)
        # A first round without a result is followed by a second one, with another committee.
        while not self._is_over(job):
            opened = await self._opened(job, campaign)
            if opened is None:
                return
            await self._take_part(job, campaign, opened)

    async def _discard_stale_votes(self, job: int) -> None:
        """Delete the stored votes of rounds that ended while this validator was offline."""
        for opened in self._watch.find("RoundOpened", "QualityRounds", jobId=job):
            round_id = int(opened.args["roundId"])
            key = f"round-{round_id}"
            if self._has_ended(round_id) and await asyncio.to_thread(self._secrets.get, key) is not None:
                await asyncio.to_thread(self._secrets.delete, key)
                self._report_end(job, round_id)

    async def holds(self, job: int) -> bool | None:
        """Return whether a campaign's latest result is reproducible, or None if the data is unavailable."""
        campaign = await asyncio.to_thread(self._client.submissions.campaign, job)
        opened = self._watch.find("RoundOpened", "QualityRounds", jobId=job)[-1]
        document, tree = await self._evaluate(job, campaign, int(opened.args["roundId"]), opened)
        root, total, _ = await asyncio.to_thread(self._client.rewards.current, job)
        if (tree.root, tree.total) == (root, total):
            return True
        return None if any(entry["fault"] in {UNAVAILABLE, NO_KEYS} for entry in document["submissions"]) else False

    async def _take_part(self, job: int, campaign: Campaign, opened: Event) -> None:
        round_id = int(opened.args["roundId"])
        bind_context(round=round_id)
        try:
            if self._client.address.lower() not in _lower(opened.args["committee"]):
                self._report(
                    "not_on_committee", f"campaign {job}: not on the committee", {"job": job, "round": round_id}
                )
            else:
                await self._vote(job, campaign, round_id, opened)
        except DeadlinePassedError as error:
            # The round still has to be tallied, which any account may do.
            self._report("scoring_missed", str(error), {"job": job, "round": round_id})
        await self._tally(job, round_id, opened)

    async def _opened(self, job: int, campaign: Campaign) -> Event | None:
        """Return the active round's `RoundOpened` event, opening it if needed, or None if there is nothing to score."""
        await self._watch.until_time(campaign.reveal_end)
        quality = self._client.quality

        def seek() -> Event | None:
            # The block hash seeds the scores, so wait until the block is final.
            rounds = self._watch.find("RoundOpened", "QualityRounds", final=True, jobId=job)
            return rounds[-1] if rounds and not self._has_ended(int(rounds[-1].args["roundId"])) else None

        while (event := seek()) is None:
            if self._is_over(job):
                return None
            if not await self._race(
                lambda: quality.open_round(job), "AlreadyOpened", "CampaignRunning", "DrawPending", "NoValidators"
            ):
                self._report("campaign_empty", f"campaign {job}: nothing was revealed", {"job": job})
                return None
            await asyncio.sleep(RETRY_SECONDS)
        return event

    async def _race(self, act: Callable[[], object], *lost: str) -> bool:
        """Send a permissionless call, ignoring the reverts in `lost`. Return False if nothing was revealed."""
        try:
            await asyncio.to_thread(act)
        except RevertedError as error:
            if error.error_name == "NothingRevealed":
                return False
            if error.error_name not in lost:
                raise
        return True

    async def _vote(self, job: int, campaign: Campaign, round_id: int, opened: Event) -> None:
        key = f"round-{round_id}"
        ballot = await asyncio.to_thread(self._client.quality.ballot, round_id, self._client.address)
        if ballot.revealed:
            return self._secrets.delete(key)
        vote = self._load_vote(key)
        if vote is None:
            if ballot.commitment != bytes(32):
                raise DeadlinePassedError(f"round {round_id} has a commitment, but its salt is not stored locally")
            vote = await self._prepare(job, campaign, round_id, opened)
            record: dict[str, Value] = {
                "root": vote.root,
                "total": str(vote.total),
                "evidence": vote.evidence,
                "salt": vote.salt,
            }
            await asyncio.to_thread(self._secrets.put, key, record)
        if ballot.commitment == bytes(32):
            await self._commit(job, round_id, vote, int(opened.args["commitEnd"]))
        await self._reveal(job, round_id, vote, int(opened.args["revealEnd"]))
        return self._secrets.delete(key)

    async def _prepare(self, job: int, campaign: Campaign, round_id: int, opened: Event) -> Vote:
        self._check_deadline(int(opened.args["commitEnd"]), "scoring")
        document, tree = await self._evaluate(job, campaign, round_id, opened)
        cid = await asyncio.to_thread(self._ipfs.put_node, document)
        accepted = sum(1 for entry in document["submissions"] for bucket in entry["buckets"] if bucket)
        submissions = pluralize(len(document["submissions"]), "submission")
        self._report(
            "scored",
            f"campaign {job}: {pluralize(accepted, 'item')} accepted in {submissions}",
            {"job": job, "round": round_id, "root": tree.root.hex(), "total_wei": tree.total, "report": str(cid)},
        )
        return Vote(tree.root, tree.total, str(cid), SecretStore.new_salt())

    async def _evaluate(
        self, job: int, campaign: Campaign, round_id: int, opened: Event
    ) -> tuple[Document, RewardTree]:
        gathered = await gather(
            self._watch,
            self._ipfs,
            self._exchange,
            job,
            opened,
            max_items=campaign.terms.max_items,
            timeout=FETCH_SHARE * campaign.terms.score_commit_seconds,
        )
        for entry in gathered.submissions:
            if entry.fault:
                fields = {"job": job, "submission": entry.submission_id, "reason": entry.fault}
                self._report("submission_refused", f"submission {entry.submission_id}: {entry.fault}", fields)
        context = Round(
            chain_id=self._client.deployment.chain_id,
            job_id=job,
            round_id=round_id,
            budget=await asyncio.to_thread(self._client.quality.budget, round_id),
            seed=opened.block_hash,
            reference=gathered.policy.reference,
            price=gathered.policy.price_wei,
        )
        score = await asyncio.to_thread(self._score, gathered, seed_of(opened.block_hash, job))
        return build(context, gathered.payloads, score)

    def _score(self, gathered: Gathered, seed: int) -> CampaignScore:
        policy = gathered.policy
        with using(self._cluster):
            return score_campaign(
                gathered.reference,
                gathered.submissions,
                policy.item_schema,
                seed=seed,
                civil=policy.civil,
                weights=policy.weights,
                max_items_each=policy.max_items_each,
            )

    async def _commit(self, job: int, round_id: int, vote: Vote, by: int) -> None:
        self._check_deadline(by, "the commitment")
        quality, me = self._client.quality, self._client.address
        commitment = await asyncio.to_thread(
            quality.commitment_of, round_id, me, vote.root, vote.total, vote.evidence, vote.salt
        )
        await asyncio.to_thread(quality.commit, round_id, commitment, key=f"round-{round_id}-commit")
        self._report("committed", f"campaign {job}: committed", {"job": job, "round": round_id})

    async def _reveal(self, job: int, round_id: int, vote: Vote, by: int) -> None:
        await self._until_state(round_id, RoundState.REVEAL, by)
        shown = vote.root, vote.total, vote.evidence, vote.salt
        await asyncio.to_thread(self._client.quality.reveal, round_id, *shown, key=f"round-{round_id}-reveal")
        self._report("revealed", f"campaign {job}: revealed", {"job": job, "round": round_id})

    async def _tally(self, job: int, round_id: int, opened: Event) -> None:
        """Tally the round as soon as possible, unless another validator does so first."""
        members, quality = len(opened.args["committee"]), self._client.quality

        def due() -> bool | None:
            shown = len(self._watch.find("Revealed", "QualityRounds", roundId=round_id))
            closed = self._watch.first("CommitsClosed", "QualityRounds", roundId=round_id) or opened
            late = self._watch.now >= int(closed.args["revealEnd"])
            return shown >= members or late or self._has_ended(round_id) or None

        await self._watch.until(due, "the reveals")
        while not self._has_ended(round_id):
            await self._race(lambda: quality.tally(round_id), "RoundNotOpen", "RevealsOpen")
            await asyncio.sleep(RETRY_SECONDS)
        self._report_end(job, round_id)

    def _report_end(self, job: int, round_id: int) -> None:
        passed = self._watch.first("Tallied", "QualityRounds", roundId=round_id) is not None
        outcome = "settled" if passed else "failed"
        self._report(f"round_{outcome}", f"campaign {job}: round {outcome}", {"job": job, "round": round_id})

    async def _until_state(self, round_id: int, state: RoundState, by: int) -> None:
        while (await asyncio.to_thread(self._client.quality.round, round_id)).state < state:
            self._check_deadline(by, f"the state {state.name}")
            await self._watch.until_time(self._watch.now + 1)

    def _check_deadline(self, by: int, what: str) -> None:
        if self._watch.now >= by:
            raise DeadlinePassedError(f"too late for {what} at chain time {self._watch.now}", expected=f"before {by}")

    def _is_over(self, job: int) -> bool:
        return any(self._watch.first(name, "QualityRounds", jobId=job) for name in ("Tallied", "Failed"))

    def _has_ended(self, round_id: int) -> bool:
        ends = ("Tallied", "Redrawing", "Failed")
        return any(self._watch.first(name, "QualityRounds", roundId=round_id) for name in ends)

    def _load_vote(self, key: str) -> Vote | None:
        record = self._secrets.get(key)
        if record is None:
            return None
        root, total, evidence, salt = (record[name] for name in ("root", "total", "evidence", "salt"))
        assert isinstance(root, bytes) and isinstance(salt, bytes) and isinstance(evidence, str)
        return Vote(root, int(total), evidence, salt)


def _lower(addresses: Collection[str]) -> set[str]:
    return {address.lower() for address in addresses}

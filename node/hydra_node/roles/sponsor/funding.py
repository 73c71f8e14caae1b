"""The sponsor workflow: open a campaign, build a dataset from its submissions, and fund a training job."""

import asyncio
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Protocol

from hydra_node.chain.amounts import Currency
from hydra_node.chain.bindings.events import Certified, JobEnded, Revealed, Revoked
from hydra_node.chain.bindings.structs import CampaignTerms, Job, Result, TrainingTerms
from hydra_node.chain.contracts import actions, lifecycle
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.lifecycle import current_phase, display_name
from hydra_node.chain.enums import Kind
from hydra_node.chain.rewards import RewardTree
from hydra_node.chain.rpc.clock import chain_time, format_timestamp
from hydra_node.datasets import campaign_manifest, items
from hydra_node.datasets.campaign_manifest import (
    MAX_GROUP_NAME,
    KeyLookup,
    Manifest,
    ManifestEntry,
    Reference,
    load_entry,
    load_reference,
    no_keys,
)
from hydra_node.errors import HydraError
from hydra_node.events import (
    CampaignCreated,
    DatasetBuilt,
    JobCreated,
    JobSettled,
    Listener,
    Notice,
    Progress,
    Refunded,
    Topic,
)
from hydra_node.ipfs.ipld.cid import MAX_BLOCK_BYTES, Cid
from hydra_node.p2p.host import Host
from hydra_node.protocol.campaigns.keys import KeyExchange
from hydra_node.protocol.campaigns.policy import CampaignPolicy, PinnedModel
from hydra_node.protocol.campaigns.scores import ScoredSubmission, Scores
from hydra_node.protocol.claims import final_result
from hydra_node.protocol.settlements import fetching_result
from hydra_node.protocol.terms import Offer, check_campaign, check_training
from hydra_node.roles.contributor.submit import fetch_policy, wait_for_committee
from hydra_node.roles.sponsor.campaigns.review.delivery import Delivery
from hydra_node.roles.sponsor.campaigns.review.ledger import Ledger
from hydra_node.roles.sponsor.campaigns.review.screening import Screening
from hydra_node.roles.sponsor.campaigns.review.submissions import apply_review
from hydra_node.roles.sponsor.jobs.progress import JobProgress
from hydra_node.system.terminal import pluralize

KEY_TIMEOUT = 120.0
"""Timeout for fetching the keys of one sealed submission."""


class CampaignFailedError(HydraError):
    """A campaign ended without an accepted dataset."""


class ReviewSettings(Protocol):
    """Where reviews are kept, and which model moderates texts, as in a client's `Config`."""

    @property
    def home(self) -> Path: ...
    @property
    def moderation(self) -> str: ...


class Sponsor:
    """A client that funds data campaigns and training jobs.

    Args:
        host: Running node that stores and provides the sponsor's content.
        client: Chain client with the sponsor's wallet.
        report: Receives the events.
    """

    def __init__(self, host: Host, client: ChainClient, report: Listener) -> None:
        self.host = host
        self.client = client
        self._report = report
        self._history = client.history

    async def add(self, data: bytes) -> Cid:
        """Add and pin `data` on the sponsor's node and return its CID."""
        return await asyncio.to_thread(self.host.ipfs.add, data)

    async def add_model(self, name: str, files: Mapping[str, Path]) -> PinnedModel:
        """Add and pin the files of a pretrained model."""
        cids = {file: str(await asyncio.to_thread(self.host.ipfs.add, path.resolve())) for file, path in files.items()}
        return PinnedModel(name=name, files=cids, size=sum(path.stat().st_size for path in files.values()))

    async def open_campaign(
        self, policy: CampaignPolicy, offer: Offer, terms: CampaignTerms, *, key: str | None = None
    ) -> int:
        """Escrow a reward, open a campaign and return its ID. Keep the node running until a committee has formed.

        Args:
            policy: Requirements for submitted data.
            offer: Reward, validator fee and schedule.
            terms: Reveal window, capacity and bond.
            key: Idempotency key. Reusing it returns the same campaign, whatever the terms.

        Raises:
            InvalidTermsError: The terms are inconsistent or underfunded. No funds have moved.
            HydraError: A term does not fit its ABI type. No funds have moved.
        """
        await asyncio.to_thread(check_campaign, self.client, offer, terms)
        job = await self._open(policy.canonical_bytes(), policy.digest(), offer, terms, key)
        self._report(CampaignCreated(f"campaign {job} is open", campaign=job, reward_wei=offer.reward, job=job))
        return job

    async def open_job(
        self,
        spec: bytes,
        spec_hash: bytes,
        offer: Offer,
        terms: TrainingTerms,
        samples_per_step: int,
        *,
        key: str | None = None,
        trainers: Sequence[str] = (),
    ) -> int:
        """Escrow a reward, open a training job and return its ID. Raises the same errors as `open_campaign`.

        Args:
            spec: Serialized job specification.
            spec_hash: 32-byte hash of the specification, stored on chain.
            offer: Reward, validator fee and schedule.
            terms: On-chain step count, rate and stake.
            samples_per_step: Global batch size, used to check that the reward covers the job.
            key: Idempotency key, as for `open_campaign`.
            trainers: The only addresses that may join. Default: anyone may.
        """
        await asyncio.to_thread(check_training, self.client, offer, terms, terms.steps * samples_per_step)
        job = await self._open(spec, spec_hash, offer, terms, key, trainers=trainers)
        self._report(JobCreated(f"job {job} is open", job=job, reward_wei=offer.reward))
        return job

    async def wait_for_committee(self, job: int) -> None:
        """Serve a job's inputs until validators have accepted it and hold them. Raises JobEndedError with reasons."""
        await wait_for_committee(self.client, job, self._report)
        state = lifecycle.job_state(self._history, job)
        if state.ended_at:
            return
        if state.kind == Kind.CAMPAIGN:
            noun, result, command = "campaign", "accepted data", f"campaign wait {job}"
        else:
            noun, result, command = "job", "model", f"job export {job} --out FOLDER"
        text = (
            f"validators hold the {noun}'s inputs, so you may go offline. The refund is automatic. They keep the "
            f"{result} for {lifecycle.RETENTION_DAYS} days after the {noun} ends; to get it, run: "
            + self.client.command(command)
        )
        self._report(Notice(text, Topic.REPLICATED, job=job))

    async def build_dataset(self, campaign: int, settings: ReviewSettings) -> Cid:
        """Store the reference and those items of `campaign` that its review keeps as a dataset, and return the CID.

        Raises the errors of `receive`, and CampaignFailedError if the review keeps nothing.
        """
        delivery, ledger = await self.receive(campaign, settings)
        manifest, left_out = await asyncio.to_thread(apply_review, delivery, ledger)
        reasons = ", ".join(f"{count:,} {reason}" for reason, count in left_out.most_common())
        remedy = f"to see or restore them, run: {self.client.command(f'campaign review {campaign}')}"
        if self.client.sender is not None and self.client.address != delivery.sponsor:
            remedy = "only the campaign's sponsor can restore them"
        if not manifest.entries:
            raise CampaignFailedError(f"all items of campaign {campaign} are left out ({reasons})", remedy=remedy)
        if left_out:
            text = f"left out {pluralize(left_out.total(), 'item')} ({reasons}); {remedy}"
            self._report(Notice(text, Topic.ITEMS_LEFT_OUT, job=campaign))

        cid = await asyncio.to_thread(campaign_manifest.save, self.host.ipfs, manifest)
        policy = await fetch_policy(self.client, self.host, campaign)
        if not policy.sealed:
            await asyncio.to_thread(self.host.store.mark_public, cid)
        text = f"dataset {cid}: {pluralize(len(manifest), 'item')} and the reference"
        self._report(DatasetBuilt(text, campaign=campaign, cid=str(cid), items=len(manifest), job=campaign))
        return cid

    async def receive(self, campaign: int, settings: ReviewSettings) -> tuple[Delivery, Ledger]:
        """Wait until `campaign` is scored, store all that it accepted, and run the advisory checks on that.

        Raises:
            CampaignFailedError: The campaign ended without a result, or nothing was accepted.
            ResultUnavailableError: No peer provided the result or a submission. Calling again resumes the download.
            KeyMissingError: No peer provided the keys of a sealed submission.
            HydraError: The moderation model is unavailable. The data is stored nonetheless.
        """
        await lifecycle.wait_for(self.client, campaign, lambda job: job.ended_at, "its end")
        result = final_result(self._history, campaign)
        if result is None:
            raise self._failure(campaign, lifecycle.end_reason(self._history, campaign))
        with fetching_result(self._history, campaign, f"the data of campaign {campaign}"):
            accepted = await self._store_accepted(campaign, result)
        sponsor = lifecycle.job_state(self._history, campaign).sponsor
        delivery = Delivery(campaign, sponsor, str(self.host.directory), str(accepted), result.evidence_cid)
        ledger = await asyncio.to_thread(Ledger.of, settings.home, self.client)
        await asyncio.to_thread(ledger.add_delivery, delivery)
        await Screening(delivery, ledger, settings.moderation, self._report).run()
        return delivery, ledger

    async def _store_accepted(self, campaign: int, result: Result) -> Cid:
        """Pin the manifest of all accepted items, so that they can be restored after validators have deleted them."""
        report = Cid.parse(result.evidence_cid)
        document = await asyncio.to_thread(self.host.ipfs.get_node, report)
        RewardTree.from_document(campaign, document, result.root)
        await asyncio.to_thread(self.host.ipfs.pin, report, max_bytes=MAX_BLOCK_BYTES)
        policy = await fetch_policy(self.client, self.host, campaign)
        manifest = await asyncio.to_thread(self._manifest, campaign, policy, Scores.read(document))
        get_keys: KeyLookup = no_keys
        if policy.sealed:
            exchange = KeyExchange(self.host, self.client, serve=False)
            get_keys = exchange.ring.get_keys
            manifest = await asyncio.to_thread(self._without_erased, campaign, manifest, get_keys)
            await exchange.unlock(manifest, KEY_TIMEOUT)
        # Loading fetches every payload, so this node can provide the entire dataset.
        for entry in manifest.entries:
            await asyncio.to_thread(load_entry, self.host.ipfs, manifest.schema, entry, get_keys)
        return await asyncio.to_thread(campaign_manifest.save, self.host.ipfs, manifest)

    def _without_erased(self, campaign: int, manifest: Manifest, keys: KeyLookup) -> Manifest:
        """Omit revoked submissions whose keys were destroyed before this node got them."""
        job = lifecycle.job_state(self._history, campaign)
        if chain_time(self.client.rpc) < job.ended_at + job.notice_seconds:
            return manifest
        revoked = {event.submission_id for event in self._history.find(Revoked, job_id=campaign)}
        lost = {
            entry.submission for entry in manifest.entries if entry.submission in revoked and not keys(entry.payload)
        }
        if len(lost) == len(manifest.entries):
            raise self._failure(campaign, "all accepted submissions were revoked, and their keys destroyed")
        if lost:
            text = f"left out {pluralize(len(lost), 'revoked submission')}, whose keys were destroyed"
            self._report(Notice(text, Topic.SUBMISSIONS_ERASED, job=campaign))
        return manifest.without(lost)

    async def wait_for_settlement(self, job: int, *, title: str = "", inner_steps: int = 1) -> None:
        """Wait until a training job is settled beyond appeal, refunded or expired.

        Args:
            job: The job's ID.
            title: The job's title, for progress messages.
            inner_steps: Optimizer steps per step on chain, for progress messages.

        Raises:
            JobEndedError: No committee formed.
        """
        name = display_name(Kind.TRAINING, job, title)
        await self.wait_for_committee(job)
        await self._follow(job, name, inner_steps)
        phase = await asyncio.to_thread(current_phase, self.client, job)
        self._report(JobSettled(f"{name}: {phase}", job=job, state=lifecycle.job_state(self._history, job).state.name))

    async def _follow(self, job: int, name: str, inner_steps: int) -> None:
        """Report each change of a training job's phase and of its certified steps, until it has ended."""
        terms = await asyncio.to_thread(self.client.training.terms, job)
        progress = JobProgress(terms.steps, inner_steps)
        pay_at: int | None = None
        seen = 0
        shown = ""

        def news(state: Job) -> bool:
            return bool(state.ended_at) or self._history.count != seen

        while not lifecycle.job_state(self._history, job).ended_at:
            seen = self._history.count
            phase = await asyncio.to_thread(current_phase, self.client, job)
            steps = 0
            for certified in self._history.find(Certified, job_id=job):
                steps = certified.certificate.step
                progress.observe(steps, certified.timestamp)
            latest = await asyncio.to_thread(self.client.settlements.round, job)
            if latest.closing and latest.appeal_end:
                pay_at = latest.appeal_end
            text = progress.describe(phase, pay_at)
            if text != shown:
                self._report(Progress(f"{name}: {text}", job=job, steps=steps))
                shown = text
            await lifecycle.wait_for(self.client, job, news, "its end")

    async def refund(self, job: int) -> int:
        """End `job` if that is due, and return the wei that its sponsor received. Raises HydraError."""
        await asyncio.to_thread(lifecycle.advance, self.client, job)
        found = await asyncio.to_thread(self.client.escrow.job, job)
        if not found.ended_at:
            raise HydraError(
                f"{display_name(found.kind, job)} has not ended yet",
                remedy=f"retry when it has, at the latest after {format_timestamp(found.expiry)}",
            )
        if self.client.sender is not None:
            await asyncio.to_thread(actions.collect, self.client, found.sponsor)
        amount = (await asyncio.to_thread(self.client.escrow.ledger, job)).refunded
        text = format_refund(found.kind, job, amount, self.client.currency)
        self._report(Refunded(text, job=job, amount_wei=amount))
        return amount

    async def _open(
        self,
        spec: bytes,
        spec_hash: bytes,
        offer: Offer,
        terms: CampaignTerms | TrainingTerms,
        key: str | None,
        *,
        trainers: Sequence[str] = (),
    ) -> int:
        job = offer.job_terms(spec_hash, str(await self.add(spec)))
        return await asyncio.to_thread(actions.open_job, self.client, job, terms, key, trainers=trainers)

    def _failure(self, campaign: int, reason: str) -> CampaignFailedError:
        refunded = self.client.currency.format(self._history.find(JobEnded, job_id=campaign)[0].refund)
        return CampaignFailedError(
            f"campaign {campaign} has no dataset: {reason}; {refunded} was refunded",
            remedy=f"unless your node has collected the refund, run: {self.client.command('claim')}",
        )

    def _manifest(self, campaign: int, policy: CampaignPolicy, scores: Scores) -> Manifest:
        revealed = {event.submission_id: event for event in self._history.find(Revealed, job_id=campaign)}
        entries = tuple(
            _entry(submission, revealed[submission.id]) for submission in scores.submissions if submission.accepted
        )
        if not entries:
            raise self._failure(campaign, "nothing was accepted")
        schema = items.Schema.of(policy.item_schema)
        reference = Cid.parse(policy.reference)
        return Manifest(
            schema=schema,
            reference=Reference(reference, len(load_reference(self.host.ipfs, schema, reference))),
            columns=policy.item_schema.typed_columns(),
            licence=" OR ".join(policy.licences),
            rule=scores.rule,
            entries=entries,
            groups=scores.groups,
            wanted=tuple(f"{want} +{want.extra_percent}%"[:MAX_GROUP_NAME] for want in policy.wants),
        )


def _entry(submission: ScoredSubmission, event: Revealed) -> ManifestEntry:
    return ManifestEntry(
        submission=submission.id,
        contributor=event.contributor,
        payload=Cid.parse(event.cid),
        licence_hash=event.licence_hash,
        consent_hash=event.consent_hash,
        accepted=submission.accepted,
        scores=tuple(submission.buckets[index] for index in submission.accepted),
    )


def format_refund(kind: Kind, job: int, amount: int, currency: Currency) -> str:
    """Return the line that tells a sponsor of a refund of `amount` wei."""
    outcome = f"{currency.format(amount)} refunded" if amount else "nothing is left to refund"
    return f"{display_name(kind, job)}: {outcome}"

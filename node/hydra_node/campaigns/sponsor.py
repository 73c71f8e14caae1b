"""The sponsor workflow: open a campaign, build a dataset from its submissions, and fund a training job."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from hydra_node.campaigns.claims import evidence_of
from hydra_node.campaigns.keys import KeyExchange
from hydra_node.campaigns.policy import CampaignPolicy
from hydra_node.campaigns.refund import finish, format_refund, refund
from hydra_node.campaigns.scores import ScoredSubmission, Scores, read_scores
from hydra_node.campaigns.terms import EXIT_SECONDS, campaign_seconds, check_campaign, check_training, training_seconds
from hydra_node.chain.amounts import pluralize
from hydra_node.chain.bindings.structs import CampaignTerms, TrainingTerms
from hydra_node.chain.contracts import actions
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.phases import current_phase, display_name
from hydra_node.chain.enums import Kind, State
from hydra_node.chain.events.logs import Event
from hydra_node.chain.events.store import POLL_SECONDS, EventStore, NotSeenOnChainError
from hydra_node.chain.rewards.tree import RewardTree
from hydra_node.chain.rpc.clock import chain_time
from hydra_node.datasets import dataset, items
from hydra_node.errors import HydraError
from hydra_node.host import Host
from hydra_node.settlements import wait_until_final
from hydra_node.storage.ipld.cid import Cid

Reporter = Callable[[str, str, dict[str, Any]], None]
GRACE_SECONDS = 120.0
KEY_TIMEOUT = 120.0
"""Timeout for fetching the keys of one sealed submission."""


class CampaignFailedError(HydraError):
    """A campaign ended without an accepted dataset."""


class OpeningFailedError(HydraError):
    """The reward was escrowed, but the campaign or job could not be opened."""


class Sponsor:
    """A client that funds data campaigns and training jobs.

    Args:
        host: Running node that stores and provides the sponsor's content.
        client: Chain client with the sponsor's wallet.
        report: Progress callback, called with the event name, a message and the event's fields.
    """

    def __init__(self, host: Host, client: ChainClient, report: Reporter) -> None:
        self._host = host
        self._client = client
        self._report = report
        self._history = client.history

    async def add(self, data: bytes) -> Cid:
        """Add and pin `data` on the sponsor's node and return its CID."""
        return await asyncio.to_thread(self._host.ipfs.add, data)

    async def open_campaign(self, policy: CampaignPolicy, reward: int, terms: CampaignTerms) -> int:
        """Escrow a reward, open a campaign for submissions and return its ID.

        Args:
            policy: Requirements for submitted data.
            reward: Amount to escrow, in wei.
            terms: On-chain windows, bond and fees.

        Raises:
            InvalidTermsError: The terms are inconsistent or underfunded. No funds have moved.
            InvalidArgumentError: A term does not fit its ABI type. No funds have moved.
            OpeningFailedError: Opening failed after the reward was escrowed.
        """
        client = self._client
        await asyncio.to_thread(check_campaign, client, terms, reward)
        job = await self._escrow(Kind.CAMPAIGN, policy.digest(), policy.to_bytes(), reward, campaign_seconds(terms))
        with self._escrowed(job, "campaign"):
            await asyncio.to_thread(client.submissions.open_campaign, job, terms)
        fields = {"campaign": job, "reward_wei": reward, "reference": policy.reference}
        self._report("campaign_created", f"campaign {job} is open", fields)
        return job

    async def open_job(
        self,
        spec: bytes,
        spec_hash: bytes,
        reward: int,
        terms: TrainingTerms,
        samples_per_step: int,
        *,
        expected_seconds: float = 0.0,
    ) -> int:
        """Escrow a reward, open a training job and return its ID. Raises the same errors as `open_campaign`.

        Args:
            spec: Serialized job specification.
            spec_hash: 32-byte hash of the specification, stored on chain.
            reward: Amount to escrow, in wei.
            terms: On-chain step count, rate, stake and fees.
            samples_per_step: Global batch size, used to check that the reward covers the job.
            expected_seconds: Estimated duration on the slowest supported machines and links. The escrow and the
                trainers' stakes stay locked for at most `DURATION_MARGIN` times as long, plus a week.
        """
        client = self._client
        await asyncio.to_thread(check_training, client, terms, reward, terms.steps * samples_per_step)
        job = await self._escrow(Kind.TRAINING, spec_hash, spec, reward, training_seconds(expected_seconds))
        with self._escrowed(job, "job"):
            await asyncio.to_thread(client.training.open_training, job, terms)
        self._report("job_created", f"training job {job} is open", {"job": job, "reward_wei": reward})
        return job

    async def build_dataset(self, campaign: int) -> Cid:
        """Wait until `campaign` is scored, store the accepted items as a dataset and return the manifest CID.

        Raises:
            CampaignFailedError: Scoring failed or timed out, or nothing was submitted or accepted.
        """
        final = await self._wait_for_scoring(campaign)
        if final.name == "Failed":
            raise CampaignFailedError(
                f"campaign {campaign}: the validators did not agree", remedy=self._refund_hint(campaign)
            )
        document = await asyncio.to_thread(self._host.ipfs.get_node, Cid.parse(evidence_of(self._history, final)))
        RewardTree.from_document(campaign, document, bytes(final.args["root"]))
        policy = await self._policy(campaign)
        manifest = self._manifest(campaign, policy, read_scores(document))
        cid = await asyncio.to_thread(dataset.save, self._host.ipfs, manifest)
        get_keys: dataset.KeyLookup = dataset.no_keys
        if policy.sealed:
            # Key holders release keys to the sponsor only after settlement.
            await finish(self._client, campaign)
            exchange = KeyExchange(self._host, self._client)
            await exchange.unlock(manifest, KEY_TIMEOUT)
            get_keys = exchange.ring.get_keys
        # Loading fetches every payload, so this node can provide the entire dataset.
        count = 0
        for entry in manifest.entries:
            count += len(await asyncio.to_thread(dataset.load_entry, self._host.ipfs, manifest.schema, entry, get_keys))
        fields = {"campaign": campaign, "cid": str(cid), "items": count}
        self._report("dataset", f"dataset {cid}: {pluralize(count, 'item')}", fields)
        return cid

    async def wait_for_settlement(self, job: int, timeout: float | None = None) -> None:
        """Wait until a training job is settled beyond appeal, refunded or expired.

        Raises:
            NotSeenOnChainError: The optional `timeout`, in seconds, passed first.
        """
        try:
            async with asyncio.timeout(timeout):
                await wait_until_final(self._client, job)
        except TimeoutError:
            remedy = f"keep waiting with: {self._client.command(f'job wait {job}')}"
            raise NotSeenOnChainError(f"job {job} was not settled in {timeout:.0f} s", remedy=remedy) from None
        event = self._history.find("StateChanged", jobId=job)[-1]
        phase = await asyncio.to_thread(current_phase, self._client, job)
        fields = {"job": job, "state": State(event.args["state"]).name}
        self._report("job_settled", f"{display_name(Kind.TRAINING, job)}: {phase}", fields)

    async def refund(self, job: int) -> int:
        """Refund the unspent escrow of `job` after its challenge period and return the amount, in wei.

        Raises:
            NotRefundableError: The job is still active.
        """
        amount = await refund(self._client, job)
        kind = (await asyncio.to_thread(self._client.escrow.job, job)).kind
        self._report("refunded", format_refund(kind, job, amount), {"job": job, "amount_wei": amount})
        return amount

    async def _escrow(self, kind: Kind, spec_hash: bytes, spec: bytes, reward: int, seconds: int) -> int:
        client = self._client
        cid = await self.add(spec)
        exit_time = await asyncio.to_thread(chain_time, client.rpc) + seconds + EXIT_SECONDS
        return await asyncio.to_thread(
            partial(
                actions.open_job,
                client,
                kind,
                spec_hash=spec_hash,
                spec_cid=str(cid),
                amount=reward,
                exit_time=exit_time,
            )
        )

    @contextmanager
    def _escrowed(self, job: int, noun: str) -> Iterator[None]:
        """Add refund instructions to errors raised after the reward was escrowed."""
        try:
            yield
        except HydraError as error:
            refunding = self._client.command(f"{noun} refund {job}")
            remedy = f"its reward is in escrow; refund it later with: {refunding}"
            raise OpeningFailedError(f"{noun} {job} was not opened: {error}", remedy=remedy) from error

    async def _wait_for_scoring(self, campaign: int) -> Event:
        """Wait for the `Tallied` or `Failed` event. Raises CampaignFailedError on timeout."""
        found = await asyncio.to_thread(self._client.submissions.campaign, campaign)
        await self._wait_for_reveal(campaign, found.reveal_end)
        left = max(0, found.reveal_end - await asyncio.to_thread(chain_time, self._client.rpc))
        scoring = found.terms.score_commit_seconds + found.terms.score_reveal_seconds
        try:
            # Allow for two rounds: a failed round is redrawn once.
            timeout = left + 2 * (scoring + GRACE_SECONDS)
            return await self._history.wait_for(lambda h: _scoring_results(h, campaign), "the scoring result", timeout)
        except NotSeenOnChainError:
            raise CampaignFailedError(
                f"campaign {campaign}: no validators have scored it", remedy=self._refund_hint(campaign)
            ) from None

    async def _wait_for_reveal(self, campaign: int, reveal_end: int) -> None:
        while True:
            late = await asyncio.to_thread(chain_time, self._client.rpc) > reveal_end
            await asyncio.to_thread(self._history.refresh)
            if self._history.find("Revealed", "SubmissionRegistry", jobId=campaign):
                return
            if late:
                raise CampaignFailedError(
                    f"campaign {campaign}: no data was submitted", remedy=self._refund_hint(campaign)
                )
            await asyncio.sleep(POLL_SECONDS)

    def _refund_hint(self, campaign: int) -> str:
        return f"refund the unspent reward with: {self._client.command(f'campaign refund {campaign}')}"

    async def _policy(self, campaign: int) -> CampaignPolicy:
        opened = self._history.find("JobOpened", jobId=campaign)[0]
        document = await asyncio.to_thread(self._host.ipfs.cat, Cid.parse(str(opened.args["specCid"])), 1 << 20)
        return CampaignPolicy.from_bytes(document, digest=bytes(opened.args["specHash"]))

    def _manifest(self, campaign: int, policy: CampaignPolicy, scores: Scores) -> dataset.Manifest:
        revealed = {
            int(event.args["submissionId"]): event
            for event in self._history.find("Revealed", "SubmissionRegistry", jobId=campaign)
        }
        entries = tuple(
            _entry(submission, revealed[submission.id]) for submission in scores.submissions if submission.accepted
        )
        if not entries:
            raise CampaignFailedError(f"campaign {campaign}: nothing was accepted", remedy=self._refund_hint(campaign))
        return dataset.Manifest(
            schema=items.Schema.of(policy.item_schema),
            columns=policy.item_schema.typed_columns(),
            licence=" OR ".join(policy.licences),
            rule=scores.rule,
            entries=entries,
        )


def _scoring_results(history: EventStore, campaign: int) -> list[Event]:
    return history.find("Tallied", jobId=campaign) + history.find("Failed", "QualityRounds", jobId=campaign)


def _entry(submission: ScoredSubmission, event: Event) -> dataset.Entry:
    return dataset.Entry(
        submission=submission.id,
        contributor=str(event.args["contributor"]),
        payload=Cid.parse(str(event.args["cid"])),
        licence_hash=bytes(event.args["licenceHash"]),
        consent_hash=bytes(event.args["consentHash"]),
        accepted=submission.accepted,
        scores=tuple(submission.buckets[index] for index in submission.accepted),
    )

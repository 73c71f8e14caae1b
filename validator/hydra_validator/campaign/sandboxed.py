"""Everything that decodes a campaign's items or runs its models, which a validator does only in sandboxes.

A *sandbox* is a confined child process with limits on time and memory. `SandboxedScoring` runs in the validator and
starts the sandboxes, and the functions after it run inside them. A submission that breaks the scorer thus costs only
its own contributor.
"""

import hashlib
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from functools import cache, cached_property, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from hydra_node.datasets import items, merkle
from hydra_node.ipfs.blocks import Blocks
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.ipfs.sandbox_pipe import BlockService, PipedClient
from hydra_node.protocol.campaigns.arrival_checks import CheckedItem, CheckedSubmission
from hydra_node.protocol.campaigns.capacity import Capacity, payload_limit
from hydra_node.protocol.campaigns.clip_quality import ClipMeasures
from hydra_node.protocol.campaigns.coverage import distinct_items
from hydra_node.protocol.campaigns.policy import CampaignPolicy
from hydra_node.protocol.campaigns.prompts import Prompts, download_prompts
from hydra_node.protocol.campaigns.row_view import RowView
from hydra_node.protocol.campaigns.scores import Standing
from hydra_node.protocol.campaigns.unchecked_cases import is_reference_too_small
from hydra_node.protocol.scoring_models.catalog import ScoringModels, require_trusted
from hydra_node.system.sandbox.confinement import SandboxGrant
from hydra_node.system.sandbox.process import Sandbox, SandboxFailedError
from hydra_validator.campaign.kernels import compile_kernels
from hydra_validator.committee.scheduler import LIBRARY_BYTES, SandboxScheduler
from hydra_validator.scoring import rule
from hydra_validator.scoring.results import CampaignScore, RevealedSubmission, SubmissionScore
from hydra_validator.scoring.score import NO_MODELS, check_reference, new_scorer, score_campaign

if TYPE_CHECKING:
    from hydra_validator.scoring.sound.measures import ClipMeter

_TRIAL_ITEMS = 32
TIME_MARGIN = 10
"""How many times its estimated duration a computation may take on a busy machine before its sandbox is killed."""
_MEASURING_FACTOR = 10  # measuring a recording takes up to this many times as long as scoring it


class StoredSubmission(NamedTuple):
    """A submission as it is passed to a sandbox for scoring: the CID of its stored payload, or why it is rejected
    whole.

    Attributes:
        id: The submission's ID.
        contributor: The contributor's lowercase address.
        cid: The CID of the file with the items.
        item_count: The number of items in that file.
        fault: Why there is nothing to score, such as "payload-malformed", or "" for a valid payload.
        standing: Whether the sponsor has invited the contributor.
    """

    id: int
    contributor: str
    cid: str = ""
    item_count: int = 0
    fault: str = ""
    standing: Standing = Standing.STRANGER


class PayloadContents(NamedTuple):
    """A summary of a submission's decoded file, to be compared with what the contributor has published on chain.

    Attributes:
        item_count: The number of items in the file.
        items_root: The Merkle root of the items.
        prompts: The digest of each prompt that the items answer, as in `prompt_digests`.
    """

    item_count: int
    items_root: bytes
    prompts: list[bytes]


class SandboxedScoring:
    """Runs the computations on one campaign's data in sandboxes, with limits that suit the campaign's size.

    The campaign's files must already be in the block store. Call `count_reference` before the other methods.

    Args:
        scheduler: Shares memory among the sandboxes of all jobs.
        job_id: The campaign's ID.
        policy: The sponsor's description of the campaign, which names its reference set, prompts and models.
        ipfs: The block store, of which the sandboxes may read only the campaign's files.
        folder: Where the sandboxes cache the features of items.

    Attributes:
        reference_items: The number of items in the sponsor's reference set.
        unscorable: The IDs of the submissions that crash or exhaust a sandbox even when they are scored alone.
        grant: What the campaign's sandboxes may access.
        caching_grant: Like `grant`, with the right to write to `folder`.
    """

    def __init__(
        self, scheduler: SandboxScheduler, job_id: int, policy: CampaignPolicy, ipfs: Blocks, folder: Path
    ) -> None:
        self.scheduler = scheduler
        self.job_id = job_id
        self.policy = policy
        self.reference_items = 0
        self.unscorable: set[int] = set()
        self._scorable: set[frozenset[int]] = set()  # so that a retry does not score them again
        self._blocks = BlockService(ipfs)
        self._blocks.allow(policy.reference)
        if policy.prompts:
            self._blocks.allow(policy.prompts.cid)
        for model in policy.models.values():
            self._blocks.allow(*model.files.values())
        kernels = partial(compile_kernels, policy.view.modality, policy.view.is_picture, bool(policy.models))
        self.grant = SandboxGrant(serve=self._blocks.serve, kernels=kernels)
        self.caching_grant = self.grant._replace(folder=folder)
        # A new scoring rule or policy gets a new `FeatureStore`, since the cached features depend on both.
        self._cache = str(folder.absolute() / f"{rule.NAME}-{policy.digest()[:12].hex()}")

    async def count_reference(self) -> None:
        """Decode the reference set in a sandbox, and set `reference_items`. Raises MalformedSubmissionError."""
        call = partial(count_reference, self.policy)
        limits = self.scheduler.limits(seconds=0, memory=0)
        self.reference_items = await self.scheduler.run(f"the reference of job {self.job_id}", call, limits, self.grant)

    def capacity(self, submissions: int, items_each: int) -> Capacity:
        """Return an estimate of the time, memory and disk needed to score `submissions` of `items_each` items each."""
        sizes: dict[str, int] = {role: model.size for role, model in self.policy.models.items()}
        return Capacity(self.policy.view, self.reference_items, submissions, items_each, sizes)

    async def run_trial(self) -> float:
        """Try the campaign's reference set and models in a sandbox before accepting it, and return the seconds per
        item.

        Raises:
            InvalidReferenceError: Nothing can be measured against the reference.
            UnsupportedModelError: A model is invalid or not trusted.
            SandboxFailedError: The sandbox crashed or was killed.
        """
        needs = self.capacity(0, 0)
        limits = self.scheduler.limits(TIME_MARGIN * needs.compute_seconds, needs.memory_bytes)
        async with self.scheduler.trial(needs.memory_bytes):
            subject = f"the models and the reference of job {self.job_id}"
            return await self.scheduler.run(subject, partial(run_trial, self.policy), limits, self.grant)

    async def prompt_digests(self) -> list[bytes]:
        """Decode the sponsor's prompts in a sandbox, and return the digest of each. A campaign without prompts has
        none.

        Raises:
            SandboxFailedError: The sandbox crashed or was killed.
        """
        if self.policy.prompts is None:
            return []
        limits = self.scheduler.limits(seconds=0, memory=self.capacity(0, 0).memory_bytes)
        subject = f"the prompts of job {self.job_id}"
        return await self.scheduler.run(subject, partial(prompt_digests, self.policy), limits, self.grant)

    @asynccontextmanager
    async def checking(self) -> AsyncIterator[Callable[[StoredSubmission, bool], Awaitable[CheckedSubmission]]]:
        """Open a sandbox for provisional scores once memory is spare, and yield a function that scores one submission
        there.

        The function takes the submission, and whether to measure the quality of its recordings. See `check`.
        """
        policy = self.policy.canonical_bytes()
        sandbox = Sandbox(self.caching_grant)

        async def check_next(submission: StoredSubmission, with_measures: bool) -> CheckedSubmission:
            self._blocks.allow(submission.cid)
            seconds = _MEASURING_FACTOR * self.capacity(1, submission.item_count).compute_seconds
            call = partial(check, policy, self._cache, submission, with_measures=with_measures)
            limits = self.scheduler.limits(TIME_MARGIN * seconds)
            return await self.scheduler.run(f"submission {submission.id} on arrival", call, limits, sandbox)

        async with self.scheduler.spare(LIBRARY_BYTES + self.capacity(0, 0).memory_bytes):
            try:
                yield check_next
            finally:
                sandbox.close(reuse=False)  # its scorer remembers the submissions

    async def score(self, submissions: list[StoredSubmission], seed: int) -> CampaignScore:
        """Score all submissions of the campaign in one sandbox, with the `seed` of the round.

        Raises:
            SandboxFailedError: The sandbox crashed or was killed. Submissions that cause this on their own have then
                been added to `unscorable`.
        """
        try:
            return await self._score(submissions, seed)
        except SandboxFailedError:
            suspects = [each for each in submissions if not each.fault]
            await self._isolate(suspects, seed)
            raise

    async def _isolate(self, suspects: list[StoredSubmission], seed: int) -> None:
        """Find the submissions that fail alone, by halving the groups that fail."""
        failed: set[int] = set()
        has_scored_any = False
        groups = [suspects]
        while groups:
            group = groups.pop()
            if len(group) <= 1:
                failed.update(each.id for each in group)
                continue
            middle = len(group) // 2
            for half in (group[:middle], group[middle:]):
                if await self._can_score(half, seed):
                    has_scored_any = True
                else:
                    groups.append(half)
        # Otherwise the cause may be the sponsor's inputs or this machine, for which no contributor must lose its pay.
        if has_scored_any:
            self.unscorable.update(failed)

    async def _can_score(self, submissions: list[StoredSubmission], seed: int) -> bool:
        ids = frozenset(each.id for each in submissions)
        if ids not in self._scorable:
            try:
                await self._score(submissions, seed)
            except SandboxFailedError:
                return False
            self._scorable.add(ids)
        return True

    async def _score(self, submissions: list[StoredSubmission], seed: int) -> CampaignScore:
        ids = [each.id for each in submissions if not each.fault]
        subject = f"a set of submissions ({hashlib.sha256(str(ids).encode()).hexdigest()[:16]}) of job {self.job_id}"
        count = max(1, len(ids))
        needs = self.capacity(count, math.ceil(sum(each.item_count for each in submissions) / count))
        limits = self.scheduler.limits(TIME_MARGIN * needs.compute_seconds)
        self._blocks.allow(*(each.cid for each in submissions if not each.fault))
        call = partial(score, self.policy, submissions, seed, self._cache)
        async with self.scheduler.paid(needs.memory_bytes):
            return await self.scheduler.run(subject, call, limits, self.caching_grant)


def inspect(policy: CampaignPolicy, packed: bytes, max_items: int) -> PayloadContents:
    """Decode a submission's file `packed`, of at most `max_items` items, and summarize it. This runs in a sandbox.

    Raises:
        MalformedSubmissionError: The file is not a valid list of items.
    """
    found = items.unpack(packed, max_items=max_items)
    root = merkle.root([items.item_hash(item) for item in found])
    answered: Sequence[items.Item] = ()
    if policy.prompts:
        answered = Prompts.of(policy.view, policy.prompts.columns, filter(policy.view.is_well_formed, found)).posted
    return PayloadContents(len(found), root, [items.item_hash(prompt) for prompt in answered])


def prompt_digests(policy: CampaignPolicy) -> list[bytes]:
    """Return a digest of each prompt that the sponsor has posted. This runs in a sandbox.

    With the digests, the validator can count the answers to each prompt without decoding the prompts itself.
    """
    ipfs = PipedClient()
    return [items.item_hash(prompt) for prompt in download_prompts(ipfs, policy, timeout=None).posted]


def count_reference(policy: CampaignPolicy) -> int:
    """Return the number of items in a campaign's reference set. This runs in a sandbox. Raises
    MalformedSubmissionError.
    """
    ipfs = PipedClient()
    return len(load_reference(ipfs, policy))


def run_trial(policy: CampaignPolicy) -> float:
    """Validate a campaign's reference set and models by scoring a few reference items. This runs in a sandbox.

    Returns:
        The seconds that the models need for one item on this machine.

    Raises:
        InvalidReferenceError: Nothing can be measured against the reference.
        UnsupportedModelError: A model is invalid or not trusted.
    """
    ipfs = PipedClient()
    models = load_models(ipfs, policy)
    reference = load_reference(ipfs, policy)
    prompts = load_prompts(ipfs, policy)
    check_reference(reference, policy.view, has_prompts=prompts is not None)
    seconds = 0.0 if is_reference_too_small(policy.view, reference) else models.time_item(policy.view.text_bytes)
    trial = RevealedSubmission(0, "", reference[-_TRIAL_ITEMS:])
    if prompts:  # the reference need not answer any posted prompt
        prompts = Prompts.of(prompts.view, prompts.names, trial.items)
    # A reference may begin with many equal rows.
    known = distinct_items(policy.view, reference)[:_TRIAL_ITEMS]
    rules = {"models": models, "wants": policy.wants, "languages": policy.languages, "prompts": prompts}
    score_campaign(known, [trial], policy.view, seed=0, **rules)
    return seconds


def score(policy: CampaignPolicy, stored: list[StoredSubmission], seed: int, cache: str) -> CampaignScore:
    """Compute the final scores of a campaign's submissions. This runs in a sandbox.

    Args:
        policy: The sponsor's description of the campaign.
        stored: All submissions, in the order of their commitments on chain.
        seed: The random seed of the round, which no contributor knew.
        cache: The folder of the campaign's `FeatureStore`.
    """
    ipfs = PipedClient()
    submissions = (_load(ipfs, policy.view, each) for each in stored)
    return score_campaign(submissions=submissions, seed=seed, **_scorer_options(ipfs, policy, cache))


def check(policy: bytes, cache: str, stored: StoredSubmission, *, with_measures: bool) -> CheckedSubmission:
    """Score one newly arrived submission provisionally, for the sponsor's review. This runs in a sandbox.

    The process remembers the submissions of earlier calls, and rejects copies of their items.

    Args:
        policy: The campaign's policy in its canonical encoding.
        cache: The folder of the campaign's `FeatureStore`.
        stored: The submission.
        with_measures: Whether to measure the quality of its recordings, which takes most of the time.
    """
    from threadpoolctl import threadpool_limits  # needs the validator extra

    checker = _checker_state(policy, cache)
    submission = _load(checker.ipfs, checker.scorer.view, stored)
    # The products of one submission are small. On a busy host, further threads would mostly spin while they wait.
    with threadpool_limits(1):
        scored = checker.scorer.add(submission)
        measures = checker.measure(submission.items, scored) if with_measures else {}
    found = [
        CheckedItem(reason, anomaly, measures.get(place))
        for place, (reason, anomaly) in enumerate(zip(scored.reasons, scored.anomaly, strict=True))
    ]
    return CheckedSubmission(id=stored.id, fault=scored.fault, items=tuple(found))


class _CheckerState:
    """The scorer and the models that `check` keeps between its calls in one sandbox."""

    def __init__(self, policy: bytes, cache: str) -> None:
        self.ipfs = PipedClient()
        self.policy = CampaignPolicy.from_bytes(policy)
        self.scorer = new_scorer(seed=0, **_scorer_options(self.ipfs, self.policy, cache))

    def measure(self, found: Sequence[items.Item], scored: SubmissionScore) -> dict[int, ClipMeasures]:
        """Return the measures of a submission's well-formed recordings, by their places."""
        view = self.scorer.view
        if view.modality != "audio":
            return {}
        places = [place for place, reason in enumerate(scored.reasons) if reason != rule.MALFORMED]
        clips = [view.cells(found[place])[view.content_columns[0].name] for place in places]
        sentences = [view.text(found[place]) for place in places]
        return dict(zip(places, self._meter.measure(clips, sentences), strict=True))

    @cached_property
    def _meter(self) -> ClipMeter:
        from hydra_validator.scoring.sound.measures import ClipMeter  # needs the validator extra

        return ClipMeter(_read_models(self.ipfs, self.policy).get("encoder", {}), self.policy.languages)


_checker_state = cache(_CheckerState)


def _scorer_options(ipfs: Blocks, policy: CampaignPolicy, cache: str) -> dict[str, Any]:
    """Return all arguments of `CampaignScorer` but the seed, and fetch the files that they need."""
    reference = load_reference(ipfs, policy)
    return {
        "reference": reference,
        "view": policy.view,
        # A scorer that cannot learn from its reference runs no model, and then need not even import torch.
        "models": NO_MODELS if is_reference_too_small(policy.view, reference) else load_models(ipfs, policy),
        "wants": policy.wants,
        "languages": policy.languages,
        "prompts": load_prompts(ipfs, policy),
        "cache": Path(cache),
    }


def load_reference(ipfs: Blocks, policy: CampaignPolicy) -> tuple[items.Item, ...]:
    """Return the sponsor's reference set: the examples with which submissions are compared. It may be empty.

    This blocks while it fetches the file. It raises StorageError or MalformedSubmissionError.
    """
    if not policy.reference:
        return ()
    packed = ipfs.cat(Cid.parse(policy.reference), items.MAX_PAYLOAD_BYTES)
    reference = items.unpack(packed)
    items.check(policy.columns, reference)
    return reference


def load_prompts(ipfs: Blocks, policy: CampaignPolicy) -> Prompts | None:
    """Return the prompts that the sponsor has posted for contributors to answer, or None if the campaign has none.

    This blocks while it fetches the file. It raises StorageError.
    """
    if not policy.prompts:
        return None
    prompts = download_prompts(ipfs, policy, timeout=None)
    items.check(prompts.columns, prompts.posted)
    return prompts


def load_models(ipfs: Blocks, policy: CampaignPolicy) -> ScoringModels:
    """Build the pretrained models with which a campaign's items are encoded. This blocks while it fetches their files.

    Raises:
        StorageError: A file is unavailable.
        UnsupportedModelError: A model is invalid, or the validator's operator does not trust it.
    """
    return ScoringModels.load(_read_models(ipfs, policy), policy.view.modality)


def _read_models(ipfs: Blocks, policy: CampaignPolicy) -> dict[str, dict[str, bytes]]:
    files: dict[str, dict[str, bytes]] = {
        role: {name: ipfs.cat(Cid.parse(cid), model.size) for name, cid in model.files.items()}
        for role, model in policy.models.items()
    }
    require_trusted(files)
    return files


def _load(ipfs: Blocks, view: RowView, stored: StoredSubmission) -> RevealedSubmission:
    if stored.fault:
        return RevealedSubmission(stored.id, stored.contributor, (), stored.fault, stored.standing)
    packed = ipfs.cat(Cid.parse(stored.cid), payload_limit(view, stored.item_count))
    # Scoring validates items individually, so one invalid item does not void the submission.
    found = items.unpack(packed, max_items=stored.item_count)
    return RevealedSubmission(stored.id, stored.contributor, found, standing=stored.standing)

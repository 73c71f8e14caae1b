"""Download, validate and keep the *payloads* of a campaign's submissions, which are the files with their items.

A validator *holds* a submission when it can judge it, and can pass on the blocks from which another validator reaches
the same judgment. So a malformed payload is held too. A payload that crashes the sandbox is not held. That need not
happen on other machines, so it is not the contributor's fault, and costs no bond.
"""

import asyncio
import contextlib
from collections import Counter
from collections.abc import AsyncIterator, Callable, Sequence
from functools import partial

import msgspec

from hydra_node.chain.bindings.events import Committed, Invited, Revealed, Revoked
from hydra_node.chain.events.index import Fold
from hydra_node.chain.events.store import EventStore
from hydra_node.datasets import judgments
from hydra_node.datasets.errors import MalformedSubmissionError
from hydra_node.ipfs.blockstore import seals, tags
from hydra_node.ipfs.errors import ContentNotFoundError, InvalidCidError, MalformedNodeError, TooLargeError
from hydra_node.ipfs.ipld import dag
from hydra_node.ipfs.ipld.cid import Cid, Multicodec
from hydra_node.p2p.host import Host
from hydra_node.p2p.tasks import first_error
from hydra_node.protocol.campaigns.capacity import FETCHES_PER_SECOND, payload_limit
from hydra_node.protocol.campaigns.prompt_assignment import Answers
from hydra_node.protocol.campaigns.scores import Standing
from hydra_node.system.sandbox.process import CallLimits, SandboxFailedError
from hydra_validator.campaign import sandboxed
from hydra_validator.campaign.sandboxed import SandboxedScoring, StoredSubmission
from hydra_validator.committee.downloads import read_file
from hydra_validator.committee.retention import pin_after_proof
from hydra_validator.committee.scheduler import BASE_BYTES, TimeSliceQueue
from hydra_validator.scoring.pay import InvitedPlace

UNAVAILABLE = "payload-unavailable"
MALFORMED = "payload-malformed"
TOO_LARGE = "payload-too-large"
ROOT_DIFFERS = "items-root-differs"
COUNT_DIFFERS = "item-count-differs"
TOO_MANY = "too-many-items"

DECODING_SECONDS = 120.0
"""The time limit for decoding one payload in a sandbox. The largest takes a few seconds."""
_TURN_SECONDS = 10.0
_MAX_UNCHECKED = 3


class Reveal(msgspec.Struct, frozen=True, cache_hash=True):
    """What a contributor has published on chain about one submission to a campaign.

    Attributes:
        id: The submission's ID.
        contributor: The contributor's lowercase address.
        items_root: The Merkle root of the items that the payload must hold.
        item_count: The number of items that the payload must hold.
        cid: The CID of the payload, which may be any text.
        invitation: The invitation that the submission uses, or None if the sponsor has not invited the contributor.
        payer: The account that sent the commitment and paid the bond, such as a gateway's.
    """

    id: int
    contributor: str
    items_root: bytes
    item_count: int
    cid: str
    invitation: InvitedPlace | None = None
    payer: str = ""

    @property
    def standing(self) -> Standing:
        """Whether the contributor was invited by the sponsor or is a stranger."""
        return Standing.INVITED if self.invitation else Standing.STRANGER

    def rejected(self, fault: str) -> StoredSubmission:
        """Return this submission in the form that the scorer takes, with no items and with `fault` as the reason."""
        return StoredSubmission(self.id, self.contributor, fault=fault, standing=self.standing)


def reveals_of(history: EventStore, job_id: int) -> list[Reveal]:
    """Return the revealed submissions of a campaign that are to be scored, in the order of their commitments.

    Submissions that were revoked before the campaign closed are left out. The list is final before the round can open.
    """
    return list(history.fold(_REVEALS, history, job_id=job_id).values())


def _add_reveals(
    previous: dict[int, Reveal], new: Sequence[Revealed | Revoked], history: EventStore
) -> dict[int, Reveal]:
    reveals = previous.copy()
    for event in new:
        if isinstance(event, Revealed):
            reveals[event.submission_id] = _reveal_of(history, event)
        elif not event.deferred:
            reveals.pop(event.submission_id, None)
    return dict(sorted(reveals.items()))


def _reveal_of(history: EventStore, event: Revealed) -> Reveal:
    commit = history.latest(Committed, before=event, submission_id=event.submission_id)
    assert commit is not None
    used = history.latest(Invited, before=commit, job_id=commit.job_id, invitation=commit.invitation)
    place = InvitedPlace(used.invitation.lower(), used.max_items) if used else None
    payload = (event.items_root, event.item_count, event.cid)
    return Reveal(event.submission_id, event.contributor.lower(), *payload, place, commit.payer)


_REVEALS: Fold[dict[int, Reveal]] = Fold((Revealed, Revoked), {}, _add_reveals)


def fault_tag(job_id: int) -> str:
    """Return the tag that pins a campaign's invalid payloads until it ends, so that other validators can see the
    faults.
    """
    return f"campaign-{job_id}-faults"


class Payloads:
    """Downloads the files of one campaign's submissions, validates them, and tracks which ones this validator holds.

    Downloads start at a fixed rate and then run independently, each until it stalls. They share no slots or threads, so
    a dead or slow CID delays the others by only one start interval. Each payload is decoded by itself in a sandbox.

    Args:
        host: The peer that fetches and stores blocks.
        scoring: The campaign's policy, and the means to start its sandboxes.
        stall_seconds: How long a download may wait for one block.
        find_source: Does what `secrecy.find_source` does, given a submission's ID.

    Attributes:
        held: The submissions that this validator can judge, each with its payload's CID or its fault.
        attempted: The submissions whose download has started.
        withheld: The submissions whose payload no peer provided in some attempt. They may have arrived since.
        unchecked: The submissions that have arrived but are not decoded, and how often in a row decoding crashed or was
            cut short.
    """

    def __init__(
        self,
        host: Host,
        scoring: SandboxedScoring,
        stall_seconds: float,
        find_source: Callable[[int], int] = lambda _submission: 0,
    ) -> None:
        self.scoring = scoring
        self._find_source = find_source
        self.held: dict[Reveal, StoredSubmission] = {}
        self.attempted: set[Reveal] = set()
        self.withheld: set[Reveal] = set()
        self.unchecked = Counter[Reveal]()
        self._decoding = TimeSliceQueue(_TURN_SECONDS)
        self._host = host
        self._stall_seconds = stall_seconds
        self._announced: list[Cid] = []
        self._answered: dict[Reveal, frozenset[bytes]] = {}
        self._blocks: dict[Reveal, list[Cid]] = {}

    def holds(self, submission: int) -> bool:
        """Return whether this validator has downloaded and examined the submission with this ID."""
        return any(reveal.id == submission for reveal in self.held)

    def answers(self, reveals: Sequence[Reveal]) -> list[Answers]:
        """Return which of the sponsor's prompts each submission answers.

        Missing and invalid submissions are left out.
        """
        known = (each for each in reveals if each in self.held and each in self._answered)
        return [Answers(each.contributor, each.invitation is not None, self._answered[each]) for each in known]

    def worth_fetching(self, reveals: Sequence[Reveal]) -> list[Reveal]:
        """Return those of the submissions that should be downloaded now, outside a vote, because they are not held yet.

        One that keeps crashing its sandbox is left out, and waits for the vote.
        """
        return [each for each in reveals if each not in self.held and self.unchecked[each] < _MAX_UNCHECKED]

    async def fetch(self, reveals: Sequence[Reveal]) -> None:
        """Try once to download and validate each submission that is not held yet, and add the successes to `held`.

        An unavailable payload raises nothing. Errors of this machine, such as a full disk, do.
        """
        try:
            async with asyncio.TaskGroup() as group:
                # New submissions go first, or dead ones could use up the time before a deadline.
                for reveal in sorted(reveals, key=self.attempted.__contains__):
                    if reveal not in self.held:
                        self.attempted.add(reveal)
                        await asyncio.wait([group.create_task(self._attempt(reveal))], timeout=1 / FETCHES_PER_SECOND)
        except ExceptionGroup as failed:
            raise first_error(failed) from failed

    async def recheck(self) -> None:
        """Remove from `held` the submissions that have a missing or corrupt block, so that `fetch` requests them
        again.
        """
        blocks = {reveal: self._blocks[reveal] for reveal in self.held}
        verify = self._host.store.verify
        lost = await asyncio.to_thread(lambda: {reveal for reveal in blocks if not all(map(verify, blocks[reveal]))})
        self.held = {reveal: stored for reveal, stored in self.held.items() if reveal not in lost}
        self.attempted -= lost

    async def load(self, reveal: Reveal, blocks: list[Cid] | None = None) -> StoredSubmission:
        """Download one submission's payload, and check that it holds what the contributor has published on chain.

        Args:
            reveal: The submission.
            blocks: A list to which the CID of each block that was read is appended.

        Returns:
            The submission in the form that the scorer takes. Its `fault` is set if the payload is invalid.

        Raises:
            ContentNotFoundError: No peer has provided the payload.
            SandboxFailedError: The sandbox that decoded the payload crashed or was killed.
        """
        fault = self._fault_on_chain(reveal)
        if fault:
            return reveal.rejected(fault)
        cid = Cid.parse(reveal.cid)
        limit = payload_limit(self.scoring.policy.view, reveal.item_count)
        valid = StoredSubmission(reveal.id, reveal.contributor, reveal.cid, reveal.item_count, standing=reveal.standing)
        try:
            packed = await read_file(self._host, cid, limit, self._stall_seconds, [] if blocks is None else blocks)
            # A payer that never proves possession has its payload fetched again and again, for the whole campaign.
            if reveal in self._answered:
                return valid
            found = await self._inspect(reveal, packed)
        except TooLargeError:
            return reveal.rejected(TOO_LARGE)
        except InvalidCidError, MalformedNodeError, MalformedSubmissionError:
            return reveal.rejected(MALFORMED)
        has_same_count = found.item_count == reveal.item_count
        if not has_same_count or found.items_root != reveal.items_root:
            return reveal.rejected(ROOT_DIFFERS if has_same_count else COUNT_DIFFERS)
        self._answered[reveal] = frozenset(found.prompts)
        return valid

    def close(self) -> None:
        """Stop announcing to other peers that this validator has the campaign's invalid payloads."""
        while self._announced:
            self._host.exchange.withdraw(self._announced.pop())

    async def _attempt(self, reveal: Reveal) -> None:
        blocks: list[Cid] = []
        try:
            async with self._sealing(reveal):
                submission = await self.load(reveal, blocks)
            if not submission.fault:
                # This pin outlasts the campaign, since the contributor may be offline when the dataset is built.
                await pin_after_proof(self._host, self.scoring.job_id, blocks[0], reveal.payer)
        except ContentNotFoundError:
            self.withheld.add(reveal)
            return
        except SandboxFailedError:
            return
        if submission.fault and blocks:
            await self._keep_invalid(blocks)
        self._blocks[reveal] = blocks
        self.held[reveal] = submission

    @contextlib.asynccontextmanager
    async def _sealing(self, reveal: Reveal) -> AsyncIterator[None]:
        """Seal a payload that may hold secret judgments before it arrives, and unseal it if it proves to be none.

        Anybody can reveal any CID. That must neither keep this validator from serving some other file, nor make it
        fetch and publish what somebody else has given to another campaign.
        """
        store, has_secrets = self._host.store, judgments.are_sealed(self.scoring.policy.columns)
        taken_from = await asyncio.to_thread(self._find_source, reveal.id)
        campaign = taken_from or (self.scoring.job_id if has_secrets else 0)
        if not campaign or self._fault_on_chain(reveal) or await asyncio.to_thread(store.has, Cid.parse(reveal.cid)):
            yield
            return
        cid, is_harmless = Cid.parse(reveal.cid), False
        await asyncio.to_thread(seals.seal, store, cid, campaign)
        try:
            yield
            is_harmless = not (taken_from or self._answered.get(reveal))
        finally:
            if is_harmless or not store.has(cid):
                seals.unseal(store, cid)

    async def _keep_invalid(self, blocks: Sequence[Cid]) -> None:
        # Raw links keep the same blocks without following their children, which may be missing or undecodable.
        ipfs = self._host.ipfs
        links: dag.Node = [Cid(Multicodec.RAW, block.digest) for block in blocks]
        proof = await asyncio.to_thread(ipfs.put_node, links, pin=False)
        await asyncio.to_thread(ipfs.put_node, tags.node(fault_tag(self.scoring.job_id), proof))
        self._announced.append(blocks[0])
        await self._host.exchange.provide(blocks[0])

    def _fault_on_chain(self, reveal: Reveal) -> str:
        if reveal.item_count > self.scoring.policy.max_items:
            return TOO_MANY
        try:
            # Nodes find a payload's submissions by the canonical spelling of its CID.
            return "" if str(Cid.parse(reveal.cid)) == reveal.cid else MALFORMED
        except InvalidCidError:
            return MALFORMED

    async def _inspect(self, reveal: Reveal, packed: bytes) -> sandboxed.PayloadContents:
        call = partial(sandboxed.inspect, self.scoring.policy, packed, reveal.item_count)
        limits = CallLimits(DECODING_SECONDS, BASE_BYTES)
        self.unchecked.setdefault(reveal, 0)  # the wait for a turn is this machine's own delay
        async with self._decoding.take():  # or each submission would start a process of its own
            failures = self.unchecked.pop(reveal, 0)
            try:
                return await self.scoring.scheduler.run(f"submission {reveal.id}", call, limits, self.scoring.grant)
            except SandboxFailedError, asyncio.CancelledError:
                self.unchecked[reveal] = failures + 1
                raise

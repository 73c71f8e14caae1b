"""Access control for stored files on a hosted network: which member may download which IPFS block.

A node serves any block to the host and to machines with its own wallet. Another member gets a block only if an event on
the chain entitles that member to it. So a test set, or a file that the node fetched by mistake, stays private:

    a job's spec, program, certified steps, results and model                every member
    a campaign's policy, prompts, models, reference and scores               every member
    a job's samples, and the evidence of an accusation                       its sponsor, and whoever has had a seat
    a campaign's scored submissions, and a reference that repeats some       its sponsor
    a running campaign's submissions, from the validator that holds them     its sponsor

A member that the host's owner has not confirmed yet gets only what every member gets.

Anybody can write another person's CID on the chain, so merely naming a file must not entitle anybody to it. The
validator therefore accepts a job only once its sponsor has proved that it has every block of the inputs, and scores a
submission only once its payer has proved the same (`BlockExchange.require_possession`). A node trusts the CIDs that the
validator has accepted or written, and those that its own wallet has named. Until a campaign is scored, only the
validator knows of such a proof, which it records as a `possession_tag`.
"""

import asyncio
import contextlib
import logging
import threading
from collections.abc import Iterator
from enum import Enum, auto
from typing import NamedTuple

from hydra_node.chain.bindings.base import JobEvent
from hydra_node.chain.bindings.events import (
    Accepted,
    Accused,
    Certified,
    Committed,
    JobOpened,
    ResultProposed,
    Revealed,
    Revoked,
    RoundSettled,
)
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.lifecycle import job_state, opening_event
from hydra_node.chain.contracts.projection import running_jobs
from hydra_node.chain.enums import Kind
from hydra_node.compute.spec import MAX_SPEC_BYTES, parse_published
from hydra_node.errors import HydraError
from hydra_node.ipfs.blockstore import tags
from hydra_node.ipfs.errors import INVALID_CONTENT
from hydra_node.ipfs.ipld import large_nodes
from hydra_node.ipfs.ipld.cid import Cid, Multicodec
from hydra_node.ipfs.ipld.links import decode_links
from hydra_node.p2p.host import Host
from hydra_node.p2p.identity import PeerId
from hydra_node.protocol import settlements
from hydra_node.protocol.campaigns.documents import download_policy, policy_source
from hydra_node.protocol.campaigns.policy import CampaignPolicy
from hydra_node.protocol.campaigns.scores import Scores
from hydra_node.protocol.jobs.registration import enrollment_of

AWAITING_CONFIRMATION = "this computer waits for the organizer to confirm it"
"""Why a computer that has joined a hosted network does not train yet, as its owner is told."""
_READ_SECONDS = 2.0  # for a document whose root is stored, but perhaps not the rest

_log = logging.getLogger(__name__)


class NotEntitledError(HydraError):
    """This wallet asked for the data of a job or campaign, but the hosted network does not let it read that data."""


def describe_readers(client: ChainClient) -> str:
    """Return a sentence that tells contributors and sponsors who can read submitted data on the client's network."""
    if client.rpc.host_key is None:
        return "Submissions are public."
    return "Submissions reach only the host, the sponsor, confirmed people, and members who train a model on them."


def possession_tag(job_id: int, cid: Cid, account: str) -> str:
    """Return the name of the pin with which a validator records that `account` has proved that it has the file `cid`.

    On a hosted network, a member must prove that it has a file before it may use the file in the job or campaign
    `job_id`. Otherwise it could gain access to another member's data by naming its CID. The named pin (see
    `blockstore.tags`) also keeps the file from being garbage collected.
    """
    return f"inputs/{job_id}/{cid}/{account}"


def has_private_reference(client: ChainClient, policy: CampaignPolicy) -> bool:
    """Return whether a campaign's reference set must be kept from ordinary members of the network.

    That is so on a hosted network if the reference set contains rows that people submitted to an earlier campaign.
    """
    return client.rpc.host_key is not None and bool(policy.reference_lineage.origins)


def row_readers(client: ChainClient, job_id: int) -> set[str]:
    """Return the accounts, besides the host's, that may read the data of a job or campaign on a hosted network.

    They are the sponsor, and every trainer that has or had a seat (a place among the job's trainers).
    """
    return {opening_event(client.history, job_id).sponsor, *enrollment_of(client, job_id).seated_in}


def may_read_rows(host: Host, client: ChainClient, job_id: int, peer: PeerId) -> bool:
    """Return whether `peer` may read the data of a job or campaign. On a public chain, anybody may.

    `peer` is either a connected peer or this node itself.
    """
    admission = host.node.admission
    if admission is None:
        return True
    member = admission.own_entry if peer == host.peer_id else admission.entry_of(peer)
    return member is not None and (member.is_host or member.confirmed_account in row_readers(client, job_id))


def awaits_confirmation(host: Host) -> bool:
    """Return whether a hosted network's latest member list says that this node's member has not been confirmed yet."""
    member = host.node.admission.own_entry if host.node.admission else None
    return member is not None and member.is_waiting


async def require_reader(host: Host, client: ChainClient, job_id: int) -> None:
    """Check that this node may read the data of a job or campaign, so that a download fails early with a clear error.

    Raises:
        NotEntitledError: The network is hosted, and this node is not the host, the sponsor or one of the trainers.
    """
    if host.node.admission is None:
        return
    await host.node.admission.wait_until_known()
    if awaits_confirmation(host):
        raise NotEntitledError(f"{AWAITING_CONFIRMATION}, and gets no data until then", remedy="ask the organizer")
    await asyncio.to_thread(client.history.refresh)
    if not may_read_rows(host, client, job_id, host.peer_id):
        opened = opening_event(client.history, job_id)
        name = f"{'campaign' if opened.kind == Kind.CAMPAIGN else 'job'} {job_id}"
        raise NotEntitledError(
            f"the data of {name} reaches only the host, its sponsor and those who train on it",
            remedy="ask its sponsor or the host",
        )


class _Audience(Enum):
    MEMBERS = auto()
    READERS = auto()  # see `row_readers`


class _Grant(NamedTuple):
    """Permission for an `audience` to download the block `root` of a job, and the blocks to which it links.

    If `is_shallow` is set, the grant covers a document and its own parts (see `large_nodes`), but no other file that
    the document links to.
    """

    job: JobOpened
    root: Cid
    audience: _Audience
    is_shallow: bool = False
    submission: int = 0  # the ID of a submission whose withdrawal ends the grant


class BlockAccess:
    """Decides whether a member of a hosted network may download a block that this node stores. Thread-safe.

    The decision rests on the chain's events as of the client's last poll, and on documents that are already stored
    here. A member that is refused because this view is out of date asks again later.
    """

    def __init__(self, host: Host, client: ChainClient) -> None:
        self._host = host
        self._client = client
        self._history = client.history
        self._updating = threading.Lock()
        self._understood: set[tuple[bytes, int]] = set()  # the block hash and the log index of events
        self._unread: set[_Grant] = set()  # those whose root has links that are not known yet
        self._grants: dict[bytes, tuple[_Grant, ...]] = {}  # by the digest of a block

    def allows(self, account: str, cid: Cid) -> bool:
        """Return whether the member with the checksummed address `account` may download the block `cid`. Blocking."""
        if self._is_granted(account, cid):
            return True
        # Grants are brought up to date only after a miss, so that serving a large file does not scan the events for
        # every block.
        with self._updating:
            self._read_events()
            self._index_blocks()
        return self._is_granted(account, cid)

    def _is_granted(self, account: str, cid: Cid) -> bool:
        for grant in self._grants.get(cid.digest, ()):
            job_id = grant.job.job_id
            if grant.submission and self._history.latest(Revoked, submission_id=grant.submission):
                continue
            # After an older backup is restored, another sponsor's job can have the same number.
            is_current = self._history.latest(JobOpened, job_id=job_id) == grant.job
            if is_current and (grant.audience is _Audience.MEMBERS or account in row_readers(self._client, job_id)):
                return True
        return False

    def _read_events(self) -> None:
        """Collect the grants of new events. An event whose document is not stored yet is read again the next time."""
        for event in self._events():
            place = (event.block_hash, event.log_index)
            if place in self._understood:
                continue
            try:
                for grant in self._grants_of(event):
                    self._add(grant)
            except HydraError as error:
                _log.debug("job %d: not serving all of its files yet: %s", event.job_id, error)
            else:
                self._understood.add(place)

    def _events(self) -> Iterator[JobEvent]:
        """Yield the events that can give blocks to members. A reveal does so only on its campaign's validator."""
        for kind in (JobOpened, Certified, Accused, ResultProposed, RoundSettled):
            yield from self._history.find(kind)
        for job_id in running_jobs(self._history):
            if any(self._is_own(each.validator) for each in self._history.find(Accepted, job_id=job_id)):
                yield from self._history.find(Revealed, job_id=job_id)

    def _add(self, grant: _Grant) -> None:
        known = self._grants.get(grant.root.digest, ())
        if grant not in known:
            # A new tuple, and not an append, because other threads read the grants without the lock.
            self._grants[grant.root.digest] = (*known, grant)
            if grant.root.codec is not Multicodec.RAW:
                self._unread.add(grant)

    def _index_blocks(self) -> None:
        """Extend the grants along the links of the nodes that have arrived.

        This does not wait for a whole DAG, because trainers serve each other a dataset while they download it.
        """
        store = self._host.store
        while arrived := [each for each in self._unread if store.has(each.root)]:
            for grant in arrived:
                block = store.get(grant.root)
                self._unread.remove(grant)
                with contextlib.suppress(*INVALID_CONTENT):
                    for link in decode_links(grant.root, block):
                        if not grant.is_shallow or link.codec is Multicodec.DAG_CBOR:
                            self._add(grant._replace(root=link))

    def _grants_of(self, event: JobEvent) -> Iterator[_Grant]:
        """Yield what an event gives to members. Raises HydraError if that cannot be told in full yet."""
        job = opening_event(self._history, event.job_id)
        match event:
            case JobOpened():
                if not job_state(self._history, job.job_id).started_at and not self._is_own(job.sponsor):
                    raise HydraError("its sponsor has not proved that it has the inputs")
                yield _Grant(job, self._stored(job.terms.spec_cid), _Audience.MEMBERS)
                yield from self._inputs(job)
            case Certified():
                yield _Grant(job, Cid.parse(event.certificate.segment_cid), _Audience.MEMBERS)
            case Revealed():
                payload = Cid.parse(event.cid)
                commit = self._history.latest(Committed, submission_id=event.submission_id)
                proof = possession_tag(job.job_id, payload, commit.payer if commit else "")
                if not tags.exists(self._host.store, proof, payload):
                    raise HydraError("the payer of a submission has not proved that it has the data")
                yield _Grant(job, payload, _Audience.READERS, submission=event.submission_id)
            case Accused():
                # Nobody proves possession of evidence, so that of another member could be anybody's file.
                if self._is_own(event.accuser) or self._history.find(Accepted, validator=event.accuser):
                    yield _Grant(job, Cid.parse(event.cid), _Audience.READERS)
            case ResultProposed() | RoundSettled():
                yield _Grant(job, self._stored(event.result.evidence_cid), _Audience.MEMBERS, is_shallow=True)
                yield from self._outputs(job, event)

    def _inputs(self, job: JobOpened) -> Iterator[_Grant]:
        ipfs = self._host.ipfs
        if job.kind == Kind.TRAINING:
            document = ipfs.cat(Cid.parse(job.terms.spec_cid), MAX_SPEC_BYTES, timeout=_READ_SECONDS)
            spec = parse_published(document, job.terms.spec_hash)
            yield _Grant(job, Cid.parse(spec.program), _Audience.MEMBERS)
            # The manifest has no rows, and tells a volunteer whether the job fits its disk.
            yield _Grant(job, Cid.parse(spec.dataset), _Audience.MEMBERS, is_shallow=True)
            yield _Grant(job, Cid.parse(spec.dataset), _Audience.READERS)
            return
        policy = download_policy(ipfs, *policy_source(self._history, job.job_id), timeout=_READ_SECONDS)
        is_private = has_private_reference(self._client, policy)
        if policy.reference:
            yield _Grant(job, Cid.parse(policy.reference), _Audience.READERS if is_private else _Audience.MEMBERS)
        if policy.prompts:
            yield _Grant(job, Cid.parse(policy.prompts.cid), _Audience.MEMBERS)
        for model in policy.models.values():
            yield from (_Grant(job, Cid.parse(file), _Audience.MEMBERS) for file in model.files.values())

    def _outputs(self, job: JobOpened, event: ResultProposed | RoundSettled) -> Iterator[_Grant]:
        ipfs = self._host.ipfs
        if job.kind == Kind.TRAINING:
            if model := settlements.read(ipfs, event, _READ_SECONDS).model:
                yield _Grant(job, Cid.parse(model), _Audience.MEMBERS)
        else:
            scores = Scores.read(large_nodes.read(Cid.parse(event.result.evidence_cid), self._host.store.get).value)
            scored = {submission.id for submission in scores.submissions if not submission.fault}
            for reveal in self._history.find(Revealed, job_id=job.job_id):
                if reveal.submission_id in scored:
                    yield _Grant(job, Cid.parse(reveal.cid), _Audience.READERS)

    def _is_own(self, account: str) -> bool:
        return self._client.sender is not None and account == self._client.address

    def _stored(self, name: str) -> Cid:
        """Return the CID of a document, or raise BlockNotFoundError if reading it would mean to search the network."""
        cid = Cid.parse(name)
        self._host.store.size(cid)
        return cid

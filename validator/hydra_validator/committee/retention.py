"""What a validator keeps of a job, and for how long.

Anyone can open jobs, so none may occupy the disk for free. Every stored file is *pinned*, which protects it from
garbage collection, under a *tag* that names its job. If the job has paid this validator, the files stay for the
retention period after the job's end, so that the sponsor can fetch them. Otherwise they are deleted when the job ends.
Only the list of rewards is kept forever, because rewards can be claimed at any time.
"""

import asyncio
import contextlib
import re
from collections.abc import Collection, Sequence
from functools import partial
from pathlib import Path

from hydra_node.chain.bindings.events import BallotRevealed, JobEnded, JobOpened, RoundSettled, VoteOpened
from hydra_node.chain.contracts.lifecycle import job_state, retained_until
from hydra_node.chain.enums import Kind
from hydra_node.errors import HydraError, RefusedInputError
from hydra_node.events import Notice
from hydra_node.ipfs.blockstore import tags
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.ipld import dag
from hydra_node.ipfs.ipld.cid import Cid, Multicodec
from hydra_node.ipfs.ipld.links import decode_links
from hydra_node.p2p.host import Host
from hydra_node.protocol.access import possession_tag
from hydra_node.protocol.claims import final_result
from hydra_node.protocol.jobs.job_files import NoModelError, pin_model, pin_result
from hydra_node.system import filesystem
from hydra_validator.committee.judge import Services, UnsuitableJobError, deployment_folder
from hydra_validator.committee.machine import free_disk
from hydra_validator.committee.pending_jobs import PendingJobs
from hydra_validator.events import ValidatorTopic

DAY_SECONDS = 86_400
RETRY_SECONDS = 600
BUNDLE_DOCUMENTS = 250
"""How many final result documents of past jobs one pin protects from garbage collection. See `pin_permanently`."""
_FULL_BUNDLE, _UNFILLED_BUNDLE = "results/full", "results/unfilled"

_TAG = re.compile(r"(?:inputs|audit)/([0-9]+)/(.*)")


def input_tag(job_id: int) -> str:
    """Return the prefix of the tags under which a job's inputs and results are pinned. A slash and a name follow it."""
    return f"inputs/{job_id}"


def pin_for_job(host: Host, job_id: int, cid: Cid) -> None:
    """Protect content that is already stored from garbage collection, until the job's data expires. This blocks."""
    pin_as(host, f"{input_tag(job_id)}/{cid}", cid)


async def pin_after_proof(host: Host, job_id: int, cid: Cid, account: str) -> None:
    """Pin stored content for a job, once the `account` that has named it has proved that it has the content itself.

    On a hosted network, a member could otherwise obtain anybody's data by naming its CID. See `protocol.access`.

    Raises:
        ContentNotFoundError: The account has not given the proof.
    """
    # The pin records the proof, so its giver may be offline when this validator restarts.
    # It names the account, or one member's proof would serve another, who could resubmit data that was withdrawn.
    tag = possession_tag(job_id, cid, account)
    if not await asyncio.to_thread(tags.exists, host.store, tag, cid):
        await host.exchange.require_possession(account, cid)
    await asyncio.to_thread(pin_as, host, tag, cid)


def pin_as(host: Host, tag: str, cid: Cid) -> None:
    """Protect content that is already stored from garbage collection, until `tag` is discarded. This blocks.

    Raises:
        BlockNotFoundError: The store lacks a part of the content.
    """
    # Pinning through the client would fetch links without a limit.
    host.store.pin(host.ipfs.put_node(tags.node(tag, cid), pin=False))


def reserve(services: Services, job_id: int, size: int) -> None:
    """Set aside `size` bytes of disk space for what a job may still store, before accepting the job.

    The reservation is a file, so it survives a restart. This blocks.

    Raises:
        UnsuitableJobError: The disk cannot hold this and the reservations of the other jobs that are running.
    """
    folder = filesystem.private_directory(deployment_folder(services, "reserved"))
    total = 0
    # Written before the others are read: of two jobs that are appraised at once, at least one sees the other.
    filesystem.write_private(folder / str(job_id), b"%d" % size)
    for file in filter(lambda each: each.name.isdecimal(), folder.iterdir()):
        job = job_state(services.watch.client.history, int(file.name))
        if job.ended_at or (job.started_at and not services.watch.is_member(int(file.name))):
            filesystem.remove(file)
        else:
            with contextlib.suppress(FileNotFoundError, ValueError):  # declined meanwhile, or damaged
                total += int(file.read_bytes())
    if total > free_disk(services.host.store):
        raise UnsuitableJobError("not enough disk space besides this validator's other jobs")


def release(services: Services, job_id: int) -> None:
    """Delete the disk reservation and the downloaded inputs of a job that this validator has declined. This blocks."""
    filesystem.remove(deployment_folder(services, "reserved") / str(job_id))
    filesystem.remove(job_folder(services, job_id))
    tags.discard(services.host.store, lambda name: name.startswith(f"{input_tag(job_id)}/"))


def job_folder(services: Services, job_id: int) -> Path:
    """Return the folder for files that a validator computes from a job's data. It is deleted when that data expires."""
    return deployment_folder(services, "derived") / str(job_id)


async def fetch_results(services: Services) -> None:
    """Download and pin the final result and the model of each ended job that this validator must keep, until canceled.

    The validator has computed most of them itself, but it may have missed the last vote or have been outvoted.
    """
    watch = services.watch
    await watch.until_time(1)
    pending = await watch.call(PendingJobs, services, "fetch")
    while True:
        for job_id in _ended(services, pending):
            try:
                if watch.now <= _expiry(services, job_id):
                    await _fetch_result(services, job_id)
                pending.finish(job_id)
            except (HydraError, OSError) as error:
                if isinstance(error, RefusedInputError):
                    pending.finish(job_id)
                else:
                    pending.postpone(job_id, watch.now + RETRY_SECONDS)
                services.report_job(job_id, Notice(str(error)))
        await watch.next_update()


def _ended(services: Services, pending: PendingJobs) -> list[int]:
    """Return the due jobs that no reorg can revive, and drop those whose opening a reorg has removed."""
    watch = services.watch
    ended = []
    for job_id in pending.due(watch.now):
        if watch.find(JobEnded, job_id=job_id, final=True):
            ended.append(job_id)
        elif not watch.find(JobOpened, job_id=job_id):
            pending.finish(job_id)
    return ended


async def _fetch_result(services: Services, job_id: int) -> None:
    client = services.watch.client
    tag = input_tag(job_id)
    document = _final_document(services, job_id)
    await asyncio.to_thread(pin_result, services.host.ipfs, Cid.parse(document), tag)
    if job_state(client.history, job_id).kind == Kind.TRAINING:
        try:
            model = await pin_model(client, services.host.ipfs, job_id, tag=tag)
        except NoModelError:
            return
        kept = Notice(f"keeping the model {model}", ValidatorTopic.MODEL_KEPT, details={"cid": str(model)})
        services.report_job(job_id, kept)


async def delete_expired(services: Services) -> None:
    """Delete the files of each ended job once this validator need no longer keep them, until canceled."""
    watch = services.watch
    await watch.until_time(1)
    pending = await watch.call(PendingJobs, services, "delete")
    while True:
        now = watch.now
        expiries = {job_id: _expiry(services, job_id) for job_id in _ended(services, pending)}
        expired = {job_id for job_id, time in expiries.items() if time < now}
        # A job that is still retained becomes due when it expires. An expired one is deleted now, and retried in a day.
        for job_id, time in expiries.items():
            pending.postpone(job_id, now + DAY_SECONDS if job_id in expired else time + 1)
        try:
            if expired:
                await asyncio.to_thread(_delete, services, expired)
        except (HydraError, OSError) as error:
            services.report(Notice(f"cannot delete expired data; retrying tomorrow: {error}"))
        else:
            # Each is looked at again a day later, since a download may still have been under way.
            for job_id in expired:
                if now > expiries[job_id] + DAY_SECONDS:
                    pending.finish(job_id)
        await watch.next_update()


def _delete(services: Services, expired: Collection[int]) -> None:
    store = services.host.store
    # Rewards can be claimed at any time, which needs only the root block of the final document.
    kept = {f"{input_tag(job_id)}/{_final_document(services, job_id)}" for job_id in expired}

    def is_unneeded(tag: str) -> bool:
        found = _TAG.fullmatch(tag)
        return bool(found and int(found[1]) in expired and tag not in kept)

    tags.discard(store, is_unneeded)  # first, since the rest needs room on the disk
    for job_id in expired:
        filesystem.remove(job_folder(services, job_id))
    named = (tags.read(store, pin) for pin in store.pins())
    if documents := [file for name, file in named if name in kept]:
        pin_permanently(store, documents)
        tags.discard(store, kept.__contains__)


def pin_permanently(store: BlockStore, documents: Sequence[Cid]) -> None:
    """Keep forever the root blocks of the final result documents of past jobs, which late claims of rewards need.

    A pin for each document would be read at every start and announced every few minutes. So up to `BUNDLE_DOCUMENTS`
    share one pin. Claimants find a document without an announcement, because they ask the validators. This blocks.
    """
    names = {pin: tags.read(store, pin) for pin in store.pins()}
    unfilled = {pin: bundle for pin, (name, bundle) in names.items() if name == _UNFILLED_BUNDLE}
    earlier = [cid for bundle in unfilled.values() for cid in decode_links(bundle, store.get(bundle))]
    # Blocks are stored by their digests. As raw ones, they are not decoded whenever the pins are checked.
    new = [Cid(Multicodec.RAW, document.digest) for document in documents]
    waiting = list(dict.fromkeys(earlier + new))
    for start in range(0, len(waiting), BUNDLE_DOCUMENTS):
        bundle: list[dag.Node] = [*waiting[start : start + BUNDLE_DOCUMENTS]]
        name = _FULL_BUNDLE if len(bundle) == BUNDLE_DOCUMENTS else _UNFILLED_BUNDLE
        tag = _put(store, tags.node(name, _put(store, bundle)))
        store.pin(tag)
        unfilled.pop(tag, None)
    for replaced in unfilled:  # last, so that a crash leaves no document unpinned
        store.unpin(replaced)


def _put(store: BlockStore, node: dag.Node) -> Cid:
    data = dag.encode(node)
    cid = Cid.of(Multicodec.DAG_CBOR, data)
    store.put(cid, data)
    return cid


def _expiry(services: Services, job_id: int) -> int:
    """Return the last chain time at which an ended job's data is kept. It has passed unless the job paid this
    validator.
    """
    watch = services.watch
    history = watch.client.history
    me = watch.client.address
    find = partial(watch.find, job_id=job_id)
    voted = any(watch.find(BallotRevealed, vote_id=each.vote_id, validator=me) for each in find(VoteOpened))
    was_paid = find(RoundSettled) and (watch.is_member(job_id) or voted)
    until = retained_until(history, job_id) if was_paid else None
    return until or job_state(history, job_id).ended_at - 1


def _final_document(services: Services, job_id: int) -> str:
    result = final_result(services.watch.client.history, job_id)
    return result.evidence_cid if result else ""

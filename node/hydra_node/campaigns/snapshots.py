"""Make a dataset of what a collection holds now. That needs no chain, validator, wallet or running host."""

import asyncio
from collections import Counter
from pathlib import Path

from msgspec.structs import replace

from hydra_node.collection import judged, preferences, transcribed
from hydra_node.collection.files import DamagedFileError
from hydra_node.collection.folder import Collection
from hydra_node.collection.index import ItemIndex, Tally, final_index
from hydra_node.collection.selection import select_items
from hydra_node.datasets import campaign_manifest, items
from hydra_node.datasets.audio.pseudonyms import Pseudonyms
from hydra_node.datasets.campaign_manifest import CheckResult, Manifest, ManifestEntry, Reference
from hydra_node.datasets.lineage import Lineage
from hydra_node.errors import HydraError
from hydra_node.events import Listener, Notice, Topic, with_progress
from hydra_node.ipfs.ipld import unixfs
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.p2p.host import Host
from hydra_node.session.node import WalletNode
from hydra_node.session.session import Session
from hydra_node.system.terminal import pluralize

_BYTES_AT_ONCE = 32 * 2**20  # many payloads share each wait for the disk


class CampaignFailedError(HydraError):
    """A campaign has no dataset, because no item was accepted and kept, or because it ended without a result."""


async def read_collection(session: Session, report: Listener, collection: Collection) -> Cid:
    """Store a dataset of the items that a collection's record keeps, and return its CID. The collection is only read.

    Raises:
        CampaignFailedError: No item is kept.
    """
    terms = collection.terms
    names = ("columns", "license", "consent", "languages", "network", "prompted")
    empty = Manifest(**{name: getattr(terms, name) for name in names}, rule="", entries=())
    manifest, left_out = await asyncio.to_thread(select_items, final_index(collection), empty)
    async with WalletNode(session).unconnected() as host:
        if terms.has_judgments:
            return await asyncio.to_thread(store_preferences, host, final_index(collection), manifest, left_out, report)
        if transcribed.needs_own_dataset(collection):
            return await store_transcribed(
                host, collection, manifest, left_out, home=session.config.home, report=report
            )
        manifest = await asyncio.to_thread(add_payloads, host, collection, manifest, report)
        if not manifest.entries:
            reasons = describe_left_out(left_out) or "nothing was given, or all was withdrawn or rejected"
            raise CampaignFailedError(f"campaign {terms.campaign} has no dataset: {reasons}")
        reference = await asyncio.to_thread(_add_examples, host, collection, report)
        cid = await asyncio.to_thread(campaign_manifest.save, host.ipfs, replace(manifest, reference=reference))
    if left_out:
        text = f"left out {pluralize(left_out.total(), 'item')} ({describe_left_out(left_out)})"
        report(Notice(text, job=terms.campaign))
    text = f"dataset {cid}: {pluralize(len(manifest), 'item')}, from {collection.path}"
    report(Notice(text, Topic.DATASET_BUILT, job=terms.campaign, details={"cid": str(cid), "items": len(manifest)}))
    return cid


async def store_transcribed(
    host: Host, collection: Collection, manifest: Manifest, left_out: Counter[str], *, home: Path, report: Listener
) -> Cid:
    """Store the dataset of a collection with an archive or free speech, report what it lacks, and return its CID.

    `manifest` has the items that the review keeps, and `left_out` counts the others by the reason.

    Raises:
        CampaignFailedError: No recording has a checked text.
    """
    number, left_out = collection.number, left_out + transcribed.count_left_out(collection)
    stored = await asyncio.to_thread(
        transcribed.write_dataset, host.ipfs, collection, manifest, Pseudonyms(home), report
    )
    if stored is None:
        reasons = describe_left_out(left_out) or "nothing was given"
        remedy = "let confirmed people write them down on their phones"
        raise CampaignFailedError(f"no recording of collection {number} has a checked text ({reasons})", remedy=remedy)
    if left_out:
        text = f"left out {pluralize(left_out.total(), 'recording')} ({describe_left_out(left_out)})"
        report(Notice(text, job=number))
    cid, count = stored
    text = f"dataset {cid}: {pluralize(count, 'recording')} with a checked text"
    report(Notice(text, Topic.DATASET_BUILT, job=number, details={"cid": str(cid), "items": count}))
    return cid


def store_preferences(
    host: Host, index: ItemIndex, manifest: Manifest, left_out: Counter[str], report: Listener
) -> Cid:
    """Store the preference pairs that a collection's judgments give, report what they lack, and return their CID.

    `manifest` has the judgments that the review keeps, and `left_out` counts the others by the reason. Blocking.

    Raises:
        CampaignFailedError: No answer has won, and none was written.
    """
    number, kept = index.collection.number, {entry.submission for entry in manifest.entries}
    pairs, guesses = judged.add_up(index.collection.state, (each for each in index.listed() if each.submission in kept))
    rows, undecided = preferences.list_preferences(pairs)
    omissions = {
        "judgment": left_out + Counter({"that are no better than guesses": guesses.total()}),
        "pair": undecided,
    }
    lacks = [f"{pluralize(each.total(), noun)} ({describe_left_out(each)})" for noun, each in omissions.items() if each]
    if not rows:
        reasons = f"left out {' and '.join(lacks)}" if lacks else "no judgment has been accepted"
        raise CampaignFailedError(f"campaign {number} has no preference pairs: {reasons}")
    if lacks:
        report(Notice(f"left out {' and '.join(lacks)}", job=number))
    cid = preferences.write_dataset(host.ipfs, manifest, rows)
    written = sum(each.agreement is preferences.Agreement.WRITTEN for each in rows)
    text = f"dataset {cid}: {pluralize(len(rows), 'preference pair')}, {written:,} of them with a written answer"
    report(Notice(text, Topic.DATASET_BUILT, job=number, details={"cid": str(cid), "items": len(rows)}))
    return cid


def count_kept(collection: Collection) -> int:
    """Return how many items of a collection are neither withdrawn nor left out by its review."""
    return final_index(collection).tally(Tally.KEPT).total()


def describe_left_out(left_out: Counter[str]) -> str:
    """Return the numbers of a dataset's omitted items by their reason, as in "2 dropped in review"."""
    return ", ".join(f"{count:,} {reason}" for reason, count in left_out.most_common())


def add_payloads(host: Host, collection: Collection, manifest: Manifest, report: Listener) -> Manifest:
    """Put the items of a dataset's manifest from their collection into a node's block store, as far as it lacks them.

    Returns:
        The manifest without the items whose files are damaged. Each of those files is named in a warning.
    """
    entries, unstored, size = [], dict[Cid, bytes](), 0
    for entry in with_progress(manifest.entries, len(manifest.entries), "reading the collection", "submissions"):
        uploads = collection.state.with_payload(str(entry.payload))
        if not uploads or _is_whole(host, entry.payload):
            entries.append(entry)
            continue
        found = [_read(collection, row, report) for row in uploads[0].rows]
        packed, writer = items.pack(found), unixfs.FileWriter(unstored.__setitem__)
        writer.write(memoryview(packed))
        payload, size = writer.finish().cid, size + len(packed)
        if size > _BYTES_AT_ONCE:
            host.store.put_all(unstored)
            unstored, size = {}, 0
        entries.append(_without(replace(entry, payload=payload), {at for at, item in enumerate(found) if not item}))
    host.store.put_all(unstored)  # the manifest's pin keeps them
    manifest = replace(manifest, entries=tuple(each for each in entries if each.accepted))
    if unscored := sum(check.result is CheckResult.UNSCORED for each in manifest.entries for check in each.checks):
        text = f"{pluralize(unscored, 'item')} that no validator has scored: in an export, review_result says so"
        report(Notice(f"kept {text}", job=collection.terms.campaign))
    return manifest


def _is_whole(host: Host, payload: Cid) -> bool:
    try:
        for block in host.store.walk(payload):
            host.store.get(block)
    except HydraError:
        return False
    return True


def _read(collection: Collection, row: dict[str, object] | None, report: Listener) -> items.Item:
    try:
        return collection.read(row)
    except DamagedFileError as error:
        report(Notice(f"WARNING: left out an item, because {error}", job=collection.terms.campaign))
        return b""


def _without(entry: ManifestEntry, lost: set[int]) -> ManifestEntry:
    kept = [(item, score) for item, score in zip(entry.accepted, entry.scores, strict=True) if item not in lost]
    checks = tuple(check for check in entry.checks if check.item not in lost)
    return replace(entry, accepted=tuple(item for item, _ in kept), scores=tuple(s for _, s in kept), checks=checks)


def _add_examples(host: Host, collection: Collection, report: Listener) -> Reference | None:
    kept, lineage = read_examples(collection, report)
    return Reference(host.ipfs.add(items.pack(kept), pin=False), len(kept), lineage) if kept else None


def read_examples(collection: Collection, report: Listener) -> tuple[list[items.Item], Lineage]:
    """Return the sponsor's examples in a collection, and who gave them. Each damaged one is left out with a warning."""
    examples = collection.state.examples
    if examples is None:
        return [], Lineage()
    found = [_read(collection, row, report) for row in examples.rows]
    kept = list(filter(None, found))
    origins = (origin for item, origin in zip(found, examples.lineage.row_origins(), strict=False) if item)
    return kept, examples.lineage if kept == found else examples.lineage.of(examples.lineage.terms, origins)

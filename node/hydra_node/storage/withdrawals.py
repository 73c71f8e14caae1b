"""Remove from a dataset the rows that their contributors have withdrawn since it was made. These functions block.

A CID names fixed rows, so a withdrawal cannot change a dataset. Instead, whatever reads a dataset for a new purpose
first calls `apply_withdrawals`, and reads the copy whose CID that returns.

A chain only knows whole submissions. A collection withdraws single items, and can bring them back. It does both by
marking the upload as withdrawn and moving the items that stay to a new one. So each item is traced to its last upload.
"""

from collections.abc import Iterator, Set
from itertools import compress
from typing import NamedTuple

from msgspec.structs import replace

from hydra_node.chain.bindings.events import Revoked
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.deployment import chain_name
from hydra_node.collection.folder import Collection, Collections
from hydra_node.collection.state import CollectionState, Upload
from hydra_node.datasets import items, sharded
from hydra_node.datasets.campaign_manifest import Manifest, ManifestEntry, Reference, load_reference, save
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.lineage import Lineage, RowOrigin
from hydra_node.events import Listener, Notice
from hydra_node.ipfs.blocks import Blocks
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.networks.own_host import require_migrated
from hydra_node.system.terminal import pluralize


class CurrentDataset(NamedTuple):
    """The version of a dataset that lacks the rows which contributors have withdrawn. See `apply_withdrawals`.

    Attributes:
        cid: The dataset to read.
        identity: A name for the sponsor's choice of data, which no withdrawal changes. It decides whether two requests
            are equal. If the CID did, a contributor could make a sponsor who repeats a request pay a second reward.
        origins: The submissions whose rows the dataset still holds.
        is_checked: False if some rows come from a chain that could not be asked, and so may have been withdrawn.
    """

    cid: str
    identity: str
    origins: set[RowOrigin]
    is_checked: bool


def network_name(client: ChainClient) -> str:
    """Return a text that identifies the client's chain and contracts on any machine, and can name a file."""
    return f"{chain_name(client.rpc)}-{client.escrow.address}"


def find_withdrawn(
    client: ChainClient | None, lineage: Lineage, report: Listener, collections: Collections | None = None
) -> set[RowOrigin]:
    """Return the submissions and items in a `lineage` that a chain or a host's collections know to be withdrawn now.

    Their number is reported.
    """
    holders = _Holders(collections, lineage)
    withdrawn = set(holders.withdrawal_times())
    if client:
        network = network_name(client)
        client.history.refresh()
        revoked = {event.submission_id for event in client.history.find(Revoked)}
        on_chain = (each for each in lineage.origins if each.network == network and each.submission in revoked)
        withdrawn.update(each for each in on_chain if not holders.upload_withdrawn_at.get(each))
    if withdrawn:
        report(describe_withdrawn(lineage.count(withdrawn), len({each.whole for each in withdrawn})))
    return withdrawn


def describe_withdrawn(rows: int, submissions: int) -> Notice:
    """Return the notice that a new dataset lacks so many `rows` of so many withdrawn `submissions`."""
    left_out = f"left out {pluralize(rows, 'item')} of {pluralize(submissions, 'withdrawn submission')}"
    return Notice(f"{left_out}; earlier exports, jobs and models are unchanged")


def withdrawn_from(collections: Collections | None, lineage: Lineage) -> set[RowOrigin]:
    """Return the submissions and items in a dataset's `lineage` that a host's `collections` have withdrawn now."""
    return set(_Holders(collections, lineage).withdrawal_times())


def first_withdrawal(collections: Collections, lineage: Lineage) -> int | None:
    """Return the Unix time of the earliest withdrawal from a dataset's `lineage` that still stands, or None."""
    return min(_Holders(collections, lineage).withdrawal_times().values(), default=None)


class _Holders:
    """Finds the uploads of a host's collections that hold the items of a lineage now.

    Attributes:
        upload_withdrawn_at: For each submission that a collection knows, when its own upload was withdrawn, or 0.
    """

    def __init__(self, collections: Collections | None, lineage: Lineage) -> None:
        self._lineage = lineage
        self._moves: dict[int, dict[tuple[str, tuple[str, int]], tuple[Upload, int]]] = {}
        self._sources: dict[RowOrigin, tuple[Collection, CollectionState]] = {}
        self.upload_withdrawn_at: dict[RowOrigin, int] = {}
        if collections is None or not lineage.origins:
            return
        require_migrated(collections)
        states = [(each, each.state) for each in collections.all()]
        known = {(each.terms.network, at): (each, state) for each, state in states for at in state.campaigns}
        for origin in lineage.origins:
            source = known.get((origin.network, origin.campaign))
            if source and (time := source[1].withdrawn_at(origin.submission)) is not None:
                self._sources[origin], self.upload_withdrawn_at[origin] = source, time

    def places(self, origin: RowOrigin) -> dict[int, tuple[Upload, int]]:
        """Return the last upload of each item of a known submission, and its index there. An archive has no items."""
        collection, state = self._sources[origin]
        upload = state.with_submission(origin.submission)
        if upload is None:
            return {}
        if collection.number not in self._moves:
            self._moves[collection.number] = {
                (each.received.contributor, item): (each, index)
                for each in collection.uploads()
                for index, item in enumerate(each.received.origins)
            }
        moves, person = self._moves[collection.number], upload.received.contributor
        return {index: moves.get((person, item), (upload, index)) for index, item in enumerate(upload.origins)}

    def withdrawal_times(self) -> dict[RowOrigin, int]:
        """Return when each item of the lineage that is withdrawn now was withdrawn.

        A whole submission stands for its items if a span does not tell which of them it has.
        """
        times = {}
        for span in self._lineage.spans:
            origin = span.origin
            if not (origin and self.upload_withdrawn_at.get(origin)):
                continue
            places = self.places(origin)
            gone = {item: max(1, each.withdrawn.time) for item, (each, _) in places.items() if each.withdrawn}
            held = set(span.items or (places if span.rows == len(places) else ()))
            if not held.issubset(places) or not places:  # an archived recording, or an upload whose items are unknown
                times[origin] = self.upload_withdrawn_at[origin]
            elif held:
                times |= {replace(origin, item=each): gone[each] for each in held.intersection(gone)}
            elif gone:
                times[origin] = min(gone.values())
        return times

    def follow(self, ipfs: Blocks, manifest: Manifest) -> Manifest:
        """Return a manifest in which the items of withdrawn uploads are those of the uploads that have them now.

        A withdrawn upload's file is erased whole. So the later uploads' files are packed anew, and stored in `ipfs`.
        """
        entries: dict[int, ManifestEntry] = {}
        for entry in manifest.entries:
            origin = manifest.origin_of(entry)
            if origin and self.upload_withdrawn_at.get(origin):
                for moved in self._moved_entries(ipfs, origin, entry):
                    entries.setdefault(moved.submission, moved)
            else:
                entries[entry.submission] = entry
        return replace(manifest, entries=tuple(entries.values()))

    def _moved_entries(self, ipfs: Blocks, origin: RowOrigin, entry: ManifestEntry) -> Iterator[ManifestEntry]:
        collection, places = self._sources[origin][0], self.places(origin)
        for upload in {each.number: each for each, _ in places.values() if not each.withdrawn}.values():
            found = collection.read_intact(upload.rows)
            indices = {old: new for old, (each, new) in places.items() if each.number == upload.number and found[new]}
            scores = {indices[old]: at for old, at in zip(entry.accepted, entry.scores, strict=True) if old in indices}
            if scores:
                yield replace(
                    entry,
                    payload=ipfs.add(items.pack(found), pin=False),  # the manifest's pin keeps it
                    submission=upload.submitted.submission if upload.submitted else upload.own_id(collection.number),
                    accepted=tuple(scores),
                    scores=tuple(scores.values()),
                    submitted=len(found),
                    checks=tuple(
                        each._replace(item=indices[each.item]) for each in entry.checks if each.item in indices
                    ),
                )


def apply_withdrawals(
    ipfs: Blocks, cid: Cid, client: ChainClient | None, report: Listener, collections: Collections | None = None
) -> CurrentDataset:
    """Return the dataset `cid` or, if contributors have withdrawn rows of it, a stored copy without those.

    Args:
        ipfs: Provides the dataset, and pins the copy.
        cid: A campaign's dataset, or any other.
        client: The chain that records withdrawals, or None if there is none to ask.
        report: Receives what was left out, and a warning for rows that could not be checked.
        collections: The collections of this machine's own host, which know the withdrawals without a chain.

    Raises:
        InvalidDataError: No row is left.
    """
    data = sharded.open_dataset(ipfs, cid)
    identity = data.selection or str(cid)
    origins = data.lineage.origins
    withdrawn = find_withdrawn(client, data.lineage, report, collections) if origins else set()
    holders = _Holders(collections, data.lineage)
    unknown = {each.network for each in origins.difference(holders.upload_withdrawn_at)}
    if client and unknown:
        unknown.discard(network_name(client))
    if unknown:
        text = f"WARNING: {cid} may hold withdrawn items; to leave them out, connect to the network that collected it"
        report(Notice(text))
    if isinstance(data, sharded.CampaignDataset) and any(holders.upload_withdrawn_at.values()):
        cid = _save(ipfs, manifest_without(ipfs, holders.follow(ipfs, data.manifest), withdrawn), data.cid)
    elif withdrawn:
        cid = copy_without(ipfs, data, withdrawn)
    left = data.lineage.without(withdrawn).origins if withdrawn else origins
    return CurrentDataset(str(cid), identity, left, is_checked=not unknown)


def manifest_without(ipfs: Blocks, manifest: Manifest, withdrawn: Set[RowOrigin]) -> Manifest:
    """Return a copy of a campaign dataset's manifest that links to no submission with a `withdrawn` item.

    The sponsor's examples may come from an earlier campaign, and so have withdrawn rows too. The remaining examples are
    then stored anew in `ipfs`.
    """
    submissions = {each.whole for each in withdrawn}
    entries = tuple(entry for entry in manifest.entries if manifest.origin_of(entry) not in submissions)
    reference = manifest.reference
    if reference and reference.lineage.count(withdrawn):
        examples = load_reference(ipfs, manifest.columns, reference.payload)
        kept = list(compress(examples, reference.lineage.rows_outside(withdrawn)))
        lineage = reference.lineage.without(withdrawn)
        reference = Reference(ipfs.add(items.pack(kept)), len(kept), lineage) if kept else None
    return replace(manifest, entries=entries, reference=reference)


def copy_without(ipfs: Blocks, data: sharded.DatasetReader, withdrawn: Set[RowOrigin]) -> Cid:
    """Store a copy of a dataset without the `withdrawn` rows. Raises InvalidDataError if it is empty."""
    if isinstance(data, sharded.CampaignDataset):
        return _save(ipfs, manifest_without(ipfs, data.manifest, withdrawn), data.cid)
    if data.lineage.count(withdrawn) >= len(data):
        raise all_withdrawn(data.cid)
    rows = compress(data, data.lineage.rows_outside(withdrawn))
    lineage = data.lineage.without(withdrawn)
    return sharded.write(ipfs, data.columns, rows, license_name=data.license_name, lineage=lineage)


def all_withdrawn(dataset: Cid) -> InvalidDataError:
    """Return the error for a dataset of which withdrawals have left no row."""
    return InvalidDataError(f"every item of the dataset {dataset} has been withdrawn", remedy="use other data")


def _save(ipfs: Blocks, manifest: Manifest, original: Cid) -> Cid:
    if not (manifest.entries or manifest.reference):
        raise all_withdrawn(original)
    return save(ipfs, manifest)

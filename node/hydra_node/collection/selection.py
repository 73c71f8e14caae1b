"""List the items that a collection's dataset has, and count those that it leaves out. `status` has the rules."""

import hashlib
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence

import msgspec
from msgspec.structs import replace

from hydra_node.collection import status
from hydra_node.collection.index import IndexedItem, IndexedUpload, ItemIndex
from hydra_node.collection.state import CollectionState, Upload
from hydra_node.collection.status import IN_DATASET, ItemState
from hydra_node.datasets.campaign_manifest import Manifest, ManifestEntry, RowCheck
from hydra_node.ipfs.ipld.cid import Cid


def select_items(
    index: ItemIndex, empty: Manifest, is_wanted: Callable[[Upload], bool] = lambda _upload: True
) -> tuple[Manifest, Counter[str]]:
    """List the items that a collection keeps for its dataset. Blocking.

    Args:
        index: The collection's items.
        empty: The dataset's manifest, still without any submission.
        is_wanted: Returns whether to consider an upload. Others may arrive meanwhile, and are not screened yet.

    Returns:
        A copy of the manifest with the kept and the flagged items, and the number of omitted items for each reason.
    """
    uploads = [each for each in index.listed() if each.upload.rows and is_wanted(each.upload)]
    left_out = Counter(item.omission for each in uploads for item in each.items if item.omission)
    kept = (
        [item for item in found if item.status.state in IN_DATASET and item.status.row]
        for found in index.items_of(uploads, is_exact=True)
    )
    entries = tuple(_entry(each) for each in kept if each)
    return replace(empty, entries=entries, selection=_selection(index, empty.network, uploads)), left_out


def row_check(item: IndexedItem) -> RowCheck:
    """Return an item's votes, doubt and corrections as a dataset has them."""
    found, (doubt, fault) = item.status, item.doubt or (None, "")
    return RowCheck(
        item.place, found.result, found.votes_for, found.votes_against, doubt, str(fault), found.corrections
    )


def count_withdrawn(state: CollectionState) -> tuple[int, int]:
    """Return how many items a collection's dataset lacks because they are withdrawn now, and from how many uploads."""
    uploads = list(state.uploads.values())
    withdrawn = [each for each in uploads if each.withdrawn]
    moved = (each for each in uploads if each.received.origins and not each.withdrawn) if withdrawn else ()
    present = {origin for each in moved for origin in each.origins}
    gone = {each.origins[place] for each in withdrawn for place, _ in _selected_before(state, each)} - present
    return len(gone), len({commitment for commitment, _ in gone})


def _selection(index: ItemIndex, network: str, uploads: Sequence[IndexedUpload]) -> str:
    """Return a hash of what the review has chosen, with withdrawn uploads as they were; see `Manifest.selection`."""
    state, number = index.collection.state, index.collection.number
    chosen = {each.upload.number: status.selected(each.items) for each in uploads}
    chosen |= {each.number: _selected_before(state, each) for each in index.collection.uploads() if each.withdrawn}
    by_arrival = defaultdict[int, dict[int, str | None]](dict)  # an item that moves stays under its first upload
    for upload in map(state.uploads.__getitem__, sorted(chosen)):
        selected = dict(chosen[upload.number])
        for place, (commitment, first_place) in enumerate(upload.origins):
            first = state.uploads.get(state.commitments.get((upload.received.contributor, commitment), 0), upload)
            if place in selected:
                by_arrival[first.id_in(number)][first_place] = selected[place]
            elif upload.received.origins and _is_left_out(upload, place):
                by_arrival[first.id_in(number)].pop(first_place, None)
    choice = [(submission, sorted(each.items())) for submission, each in sorted(by_arrival.items()) if each]
    return hashlib.sha256(msgspec.json.encode([network, number, *choice])).hexdigest()


def _is_left_out(upload: Upload, place: int) -> bool:
    """Return whether the review has left out an unselected item, which may instead have waited for a check."""
    return not upload.withdrawn or place in upload.withdrawn.left_out


def _selected_before(state: CollectionState, upload: Upload) -> tuple[tuple[int, str | None], ...]:
    assert upload.withdrawn is not None
    recorded = upload.withdrawn.selected
    return status.selected(status.statuses(state, upload, ended=())) if recorded is None else recorded


def _entry(kept: Sequence[IndexedItem]) -> ManifestEntry:
    upload, submission, items = kept[0].within
    return ManifestEntry(
        submission=submission,
        contributor=upload.received.contributor,
        payload=Cid.parse(upload.received.payload),
        accepted=tuple(each.place for each in kept),
        scores=tuple(each.status.findings.score or 0 for each in kept),
        flagged=sum(each.status.state is ItemState.FLAGGED for each in kept),
        submitted=len(items),
        checks=tuple(check for check in map(row_check, kept) if check != RowCheck(check.item)),
    )

"""What changes from one version of a dataset to another."""

from dataclasses import dataclass

import msgspec

from hydra_node.datasets import items
from hydra_node.datasets.dataset import Entry, KeysTo, Manifest, load_entry
from hydra_node.storage.ipld.cid import Cid
from hydra_node.storage.kubo.client import IpfsClient


@dataclass(frozen=True, slots=True)
class Change:
    """How many items of a submission came and went."""

    submission: int
    contributor: str
    added: int
    removed: int


def difference(old: Manifest, new: Manifest) -> tuple[Change, ...]:
    """The submissions whose accepted items differ, by number."""
    before = {entry.submission: entry for entry in old.entries}
    after = {entry.submission: entry for entry in new.entries}
    changes = []
    for submission in sorted(before.keys() | after.keys()):
        had, has = _accepted(before.get(submission)), _accepted(after.get(submission))
        if had != has:
            entry = after.get(submission) or before[submission]
            changes.append(Change(submission, entry.contributor, len(has - had), len(had - has)))
    return tuple(changes)


def without(manifest: Manifest, cid: Cid, submissions: frozenset[int]) -> Manifest:
    """The next version of the dataset `cid`, which is `manifest`: the same without these submissions."""
    kept = tuple(entry for entry in manifest.entries if entry.submission not in submissions)
    return msgspec.structs.replace(manifest, version=manifest.version + 1, previous=cid, entries=kept)


def opened(ipfs: IpfsClient, manifest: Manifest, cid: Cid, keys_to: KeysTo) -> Manifest:
    """The next version of the sealed dataset `cid`, readable by anybody: its accepted items in new, open payloads.

    Raises KeyMissingError.
    """
    entries = []
    for entry in manifest.entries:
        payload = ipfs.add(items.pack(manifest.schema, load_entry(ipfs, manifest.schema, entry, keys_to)))
        entries.append(msgspec.structs.replace(entry, payload=payload, accepted=tuple(range(len(entry.accepted)))))
    return msgspec.structs.replace(manifest, version=manifest.version + 1, previous=cid, entries=tuple(entries))


def _accepted(entry: Entry | None) -> set[tuple[Cid, int]]:
    return {(entry.payload, index) for index in entry.accepted} if entry else set()

"""Comparison and derivation of dataset versions."""

from dataclasses import dataclass

import msgspec

from hydra_node.datasets import items
from hydra_node.datasets.dataset import Entry, KeyLookup, Manifest, load_entry
from hydra_node.storage.ipld.cid import Cid
from hydra_node.storage.kubo.client import IpfsClient


@dataclass(frozen=True, slots=True)
class Change:
    """The number of items added and removed for one submission."""

    submission: int
    contributor: str
    added: int
    removed: int


def diff_manifests(old: Manifest, new: Manifest) -> tuple[Change, ...]:
    """Return the changes in accepted items, ordered by submission ID."""
    before = {entry.submission: entry for entry in old.entries}
    after = {entry.submission: entry for entry in new.entries}
    changes = []
    for submission in sorted(before.keys() | after.keys()):
        had, has = _accepted(before.get(submission)), _accepted(after.get(submission))
        if had != has:
            entry = after.get(submission) or before[submission]
            changes.append(Change(submission, entry.contributor, len(has - had), len(had - has)))
    return tuple(changes)


def remove_submissions(manifest: Manifest, cid: Cid, submissions: frozenset[int]) -> Manifest:
    """Return the next version of `manifest` (stored at `cid`) without the given submissions."""
    kept = tuple(entry for entry in manifest.entries if entry.submission not in submissions)
    return msgspec.structs.replace(manifest, version=manifest.version + 1, previous=cid, entries=kept)


def unseal(ipfs: IpfsClient, manifest: Manifest, cid: Cid, get_keys: KeyLookup) -> Manifest:
    """Return the next version of `manifest`, with its accepted items added as plaintext. Raises KeyMissingError."""
    entries = []
    for entry in manifest.entries:
        payload = ipfs.add(items.pack(manifest.schema, load_entry(ipfs, manifest.schema, entry, get_keys)))
        entries.append(msgspec.structs.replace(entry, payload=payload, accepted=tuple(range(len(entry.accepted)))))
    return msgspec.structs.replace(manifest, version=manifest.version + 1, previous=cid, entries=tuple(entries))


def _accepted(entry: Entry | None) -> set[tuple[Cid, int]]:
    return {(entry.payload, index) for index in entry.accepted} if entry else set()

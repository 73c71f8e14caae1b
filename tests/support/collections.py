"""Small collections of recordings, without a host."""

import secrets

import numpy as np

from hydra_node.collection import files, parts
from hydra_node.collection.entries import Archived, ArchivePart, NextRound, Terms
from hydra_node.collection.folder import Collection, Collections
from hydra_node.datasets import items
from hydra_node.datasets.columns import Column
from hydra_node.datasets.items import Item
from hydra_node.ipfs.ipld import unixfs

SPEECH = (Column("audio", "audio", shape=(80_000,)), Column("text", "text", "completion", shape=(99,)))


def create(folder, columns=SPEECH, **terms):
    names = dict.fromkeys(("network", "sponsor", "title", "license", "consent"), "x")
    return Collections(folder).create(Terms(campaign=1, columns=columns, **names, **terms))


def reopened(collection):
    """Return the collection as another process sees it."""
    return Collection(collection.path, collection.path.parent.parent / "withdrawn/1")


def want(collection, count):
    collection.record(lambda _: [NextRound(sponsor="x", policy_hash="", items_wanted=count, seconds=1)])


def offer(collection, *texts):
    return collection.change_prompts([items.encode(SPEECH[1:], {"text": text}) for text in texts])


def recording(text):
    clip = np.random.default_rng(list(text.encode())).integers(-9000, 9000, 800, dtype=np.int16)
    return items.encode(SPEECH, {"audio": clip, "text": text})


def give_all(collection, texts, person="ada", **options):
    found = list(map(recording, texts))
    return collection.receive(
        found, person, str(unixfs.cid_of(items.pack(found))), secrets.token_bytes(32), **options
    ), found


def give(collection, text, person="ada", **options):
    upload, [item] = give_all(collection, [text], person, **options)
    return upload, item


def add_archive(collection, count, name="story.wav"):
    """Add a recording of the organizer's with so many short parts, and return their clips."""
    random = np.random.default_rng(list(name.encode()))
    encoded = dict(files.encode_clip(random.integers(-9000, 9000, 800, dtype=np.int16)) for _ in range(count))
    cut = tuple(ArchivePart(clip, start, start + 0.05) for start, clip in enumerate(encoded))
    key, source = parts.new_key(collection.state), f"recording-{name}"
    parts.add_parts(collection, [Archived(key=key, name=name, source=source, parts=cut, is_whole=True)], encoded)
    return list(encoded)


def contents(collection: Collection) -> list[Item]:
    return [collection.read(row) for upload in collection.uploads() for row in upload.rows]


def holds(folder, text):
    return any(text.encode() in each.read_bytes() for each in folder.rglob("*") if each.is_file())

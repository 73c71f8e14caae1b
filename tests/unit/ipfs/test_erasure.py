"""A withdrawn file leaves a block store whatever pins it, and takes nothing else along."""

import io
import random

from hydra_node.ipfs.blockstore import erasure, tags
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.ipld.unixfs import CHUNK_BYTES
from tests.support.ipfs.files import export_file, import_file


def test_an_erased_file_is_gone_but_its_neighbors_and_their_manifest_stay(tmp_path):
    store, chance = BlockStore(tmp_path), random.Random(0)
    shared = chance.randbytes(CHUNK_BYTES)
    contents = [shared + chance.randbytes(999) for _ in range(3)]
    first, second, third = (import_file(io.BytesIO(each), store.put) for each in contents)
    manifest = erasure._put(store, {"parts": [erasure._put(store, [first, second, third])]})
    for pin in (manifest, first, erasure._put(store, tags.node("inputs/1", first))):
        store.pin(pin)

    for erased, kept in (([first], 1), ([first, second], 2)):
        erasure.erase(store, erased)
        store.gc()
        stored = b"".join(each.read_bytes() for each in tmp_path.glob("blocks/*/*"))
        assert not any(each[-999:] in stored for each in contents[:kept])
        assert b"".join(export_file(third, store.get)) == contents[2]
        assert store.has(manifest) and len(store.pins()) == 1 and not store.incomplete_pins()

"""A folder states the sizes of its small files, and a sponsor may state them falsely."""

import pytest
from torch import nn

from hydra_node.compute.data.feeds import Feed
from hydra_node.compute.engine.manifest import FROZEN_PREFIX
from hydra_node.compute.inputs import open_program
from hydra_node.ipfs.errors import INVALID_CONTENT
from hydra_node.ipfs.ipld import unixfs
from tests.support.training.programs import trace_program

pytestmark = pytest.mark.slow

FEEDS = [Feed(name="x", dtype="float32", shape=(4,))]


def test_frozen_weights_that_are_shorter_than_stated_are_invalid_content(ipfs):
    module = nn.Sequential(nn.Linear(4, 4).requires_grad_(False), nn.Linear(4, 2))
    program = trace_program(module, FEEDS, lambda module, batch: {"loss": module(batch["x"]).sum(1)})
    entries = {}
    for name, file in program.files.items():
        data = file.read_bytes()
        stored = data[:-1] if name.startswith(FROZEN_PREFIX) else data
        entries[name] = unixfs.UnixfsEntry(ipfs.add(stored), len(data), len(data))
    folder = unixfs.put_directory(entries, ipfs.put_block)

    with pytest.raises(INVALID_CONTENT, match="bytes"):
        open_program(ipfs, program.spec.replace(program=str(folder.cid))).read_frozen()

"""Open a job's program and dataset in the block store. Sandboxes import this module, so it leaves out the chain."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from hydra_node.compute.data.samples import LazySamples, SampleSource
from hydra_node.compute.spec import TrainingSpec
from hydra_node.errors import HydraError
from hydra_node.ipfs.errors import MalformedNodeError
from hydra_node.ipfs.ipld.cid import MAX_BLOCK_BYTES, Cid
from hydra_node.ipfs.ipld.unixfs import UnixfsKind
from hydra_node.ipfs.kubo.client import IpfsClient

if TYPE_CHECKING:
    from hydra_node.compute.engine.program import Program

MAX_PROGRAM_FILES = 2048
"""Weights take a file for each 32 MiB or more, so this allows for 60 GB."""
PROGRAM_EXTRA_BYTES = 256 << 20
"""Allowance for the graphs, the tokenizer and the config in a program's folder."""


@dataclass(frozen=True, slots=True)
class StoredFile:
    """A file of a program's folder in the block store."""

    ipfs: IpfsClient
    name: str
    cid: Cid
    size: int

    def read_bytes(self) -> bytes:
        """Return exactly `size` bytes. Raises StorageError, also if the folder states a false size."""
        content = self.ipfs.cat(self.cid, self.size)
        if len(content) != self.size:
            raise MalformedNodeError(f"{self.cid} has {len(content):,} bytes", expected=f"the stated {self.size:,}")
        return content


def program_files(ipfs: IpfsClient, spec: TrainingSpec) -> list[StoredFile]:
    """List the folder of a job's program. Raises HydraError if it is larger than the model warrants."""
    entries = ipfs.ls(Cid.parse(spec.program), MAX_PROGRAM_FILES)
    limit = 4 * spec.parameters + spec.frozen_bytes + PROGRAM_EXTRA_BYTES
    flat = all(entry.kind is not UnixfsKind.DIRECTORY for entry in entries)
    if not (flat and entries and sum(entry.size for entry in entries) <= limit):
        raise HydraError(f"invalid program {spec.program}", expected=f"a folder of files with at most {limit:,} bytes")
    return [StoredFile(ipfs, entry.name, entry.cid, entry.size) for entry in entries]


def input_bytes(ipfs: IpfsClient, spec: TrainingSpec) -> int:
    """Return the size of a job's dataset and program, without downloading them."""
    from hydra_node.datasets.sharded import open_dataset

    return open_dataset(ipfs, Cid.parse(spec.dataset)).nbytes + sum(file.size for file in program_files(ipfs, spec))


def max_stored_bytes(content_bytes: int, roots: int = 1) -> int:
    """Return the most bytes that content under so many `roots` may take with its manifests, directories and nodes."""
    return content_bytes + content_bytes // 64 + roots * 2 * MAX_BLOCK_BYTES


def open_program(ipfs: IpfsClient, spec: TrainingSpec) -> Program:
    """Fetch and check a spec's graphs. The weights are read from the block store on demand. See `load_program`."""
    from hydra_node.compute.engine.program import load_program

    return load_program(spec, program_files(ipfs, spec))


def open_samples(ipfs: IpfsClient, program: Program) -> SampleSource:
    """Open a job's dataset for lazy reading and check its first sample.

    Raises InvalidSamplesError, InvalidDataError or StorageError, as does every later read.
    """
    from hydra_node.datasets.sharded import open_dataset

    data = open_dataset(ipfs, Cid.parse(program.spec.dataset))
    # A batch is counted by what the graphs read, but an unused or overlong value that compresses well would be loaded
    # with it. Allow for values of 64 bits, and for a few further numbers such as a row's origin.
    max_row_bytes = 2 * program.manifest.sample_bytes + 1024
    samples = LazySamples(len(data), lambda indices: program.collate(data.columns, data.take(indices, max_row_bytes)))
    samples.draw_first(program.spec, 1)
    return samples

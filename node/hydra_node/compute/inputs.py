"""Open a training job's program (its graphs and initial weights) and its dataset in the content-addressed store.

Sandboxes import this module, so it must not import the chain client.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from hydra_node.compute.data.samples import LazySamples, SampleSource
from hydra_node.compute.spec import TrainingSpec
from hydra_node.errors import HydraError
from hydra_node.ipfs.blocks import Blocks
from hydra_node.ipfs.errors import MalformedNodeError
from hydra_node.ipfs.ipld.cid import MAX_BLOCK_BYTES, Cid
from hydra_node.ipfs.ipld.unixfs import UnixfsKind

if TYPE_CHECKING:
    from hydra_node.compute.engine.program import Program

MAX_PROGRAM_FILES = 2048
"""The most files in a program's folder. Each file of weights holds at least 32 MiB, so this allows for 60 GB."""
PROGRAM_EXTRA_BYTES = 256 << 20
"""The bytes that a program's folder may take besides its weights: for the graphs, the tokenizer and the config."""


@dataclass(frozen=True, slots=True)
class StoredFile:
    """One file of a job's program in the block store, with the `size` in bytes that its folder states for it."""

    ipfs: Blocks
    name: str
    cid: Cid
    size: int

    def read_bytes(self) -> bytes:
        """Return the file's content.

        Raises StorageError if it is unavailable, or does not have exactly the stated size.
        """
        content = self.ipfs.cat(self.cid, self.size)
        if len(content) != self.size:
            raise MalformedNodeError(f"{self.cid} has {len(content):,} bytes", expected=f"the stated {self.size:,}")
        return content


def program_files(ipfs: Blocks, spec: TrainingSpec) -> list[StoredFile]:
    """List the files of a job's program in the block store, without downloading their content.

    Raises:
        HydraError: The folder is empty, has subfolders, or is larger than the model in the spec can explain.
    """
    entries = ipfs.ls(Cid.parse(spec.program), MAX_PROGRAM_FILES)
    limit = 4 * spec.parameters + spec.frozen_bytes + PROGRAM_EXTRA_BYTES
    flat = all(entry.kind is not UnixfsKind.DIRECTORY for entry in entries)
    if not (flat and entries and sum(entry.size for entry in entries) <= limit):
        raise HydraError(f"invalid program {spec.program}", expected=f"a folder of files with at most {limit:,} bytes")
    return [StoredFile(ipfs, entry.name, entry.cid, entry.size) for entry in entries]


def input_bytes(ipfs: Blocks, spec: TrainingSpec) -> int:
    """Return the size of a job's dataset and program, without downloading them."""
    from hydra_node.datasets.sharded import open_dataset

    return open_dataset(ipfs, Cid.parse(spec.dataset)).nbytes + sum(file.size for file in program_files(ipfs, spec))


def max_stored_bytes(content_bytes: int, roots: int = 1) -> int:
    """Return an upper bound on the bytes that content takes in the block store, including the blocks that link it.

    Args:
        content_bytes: The total size of the files.
        roots: The number of separate datasets or folders to which the files belong.
    """
    return content_bytes + content_bytes // 64 + roots * 2 * MAX_BLOCK_BYTES


def open_program(ipfs: Blocks, spec: TrainingSpec) -> Program:
    """Fetch the graphs of a job's program from the block store, and check them against the job's spec.

    The weights are read only when they are needed. See `load_program` for the errors.
    """
    from hydra_node.compute.engine.program import load_program

    return load_program(spec, program_files(ipfs, spec))


def open_samples(ipfs: Blocks, program: Program) -> SampleSource:
    """Open a job's dataset as a source of samples that are read on demand, and check that the first sample is valid.

    Raises:
        InvalidSamplesError: A row does not fit the inputs of the program. Every later read can raise this too.
        InvalidDataError: The dataset is malformed.
        StorageError: A block is unavailable.
    """
    from hydra_node.datasets.sharded import open_dataset

    data = open_dataset(ipfs, Cid.parse(program.spec.dataset))
    # A batch is counted by what the graphs read, but an unused or overlong value that compresses well would be loaded
    # with it. Allow for values of 64 bits, and for a few further numbers such as a row's origin.
    max_row_bytes = 2 * program.manifest.sample_bytes + 1024
    samples = LazySamples(len(data), lambda indices: program.collate(data.columns, data.take(indices, max_row_bytes)))
    samples.draw_first(program.spec, 1)
    return samples

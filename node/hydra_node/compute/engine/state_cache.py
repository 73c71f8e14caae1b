"""Keep what a model's frozen layers compute for each sample on disk, so that only a sample's first pass runs them.

An entry's key is a digest of all that its bits depend on: the graph of those layers, their weights and the sample. It
therefore serves every job with the same layers, and no job can plant an entry for another.

An entry is encrypted with that key, and its file is named after a hash of the key. That detects any damage. It also
means that nobody who lacks the sample can read the entry, so erasing a withdrawn recording needs no search here.

The key of what a GPU has computed also covers the card's name. A card that proves wrong thus leaves nothing behind that
the CPU or another card would read. A card computes an entry twice, or a bit that has flipped once would be signed in
every later pass.
"""

import contextlib
import logging
import math
import os
import shutil
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from weakref import WeakKeyDictionary

import msgspec
import numpy as np
from blake3 import blake3
from nacl.exceptions import CryptoError
from nacl.secret import SecretBox

from hydra_node.compute.engine.frozen_stage import MAX_STATE_ELEMENTS, Stages, split_graph
from hydra_node.compute.exact.devices import is_gpu
from hydra_node.compute.exact.execution import Executor, GraphRun, zero_totals
from hydra_node.compute.exact.graph import VERSION, Array, Graph, Operator
from hydra_node.compute.exact.guard import GuardedExecutor
from hydra_node.compute.exact.weights import Frozen, encoding_of, stored_array
from hydra_node.system import filesystem

STATES_FOLDER = "states"
"""The folder in Hydra's home in which the user's jobs keep frozen layers' results. It may be deleted at any time."""
MAX_BYTES = 4 * 10**9
"""The most that a cache of frozen layers' results takes on disk: about twenty hours of speech."""
_FREE_SHARE = 0.25  # of the disk's free space, beyond which the cache does not grow
_GROUP_ELEMENTS = 2 * MAX_STATE_ELEMENTS  # of the states that are in memory at once
_BLOCK_BYTES = 4096  # the least that a file takes
_TYPES = ("i1", "<i2", "<i4")
_DECODER = msgspec.msgpack.Decoder(dict[str, tuple[str, bytes]])
_Accumulate = Callable[[Sequence[GraphRun]], None]

_log = logging.getLogger(__name__)


class StateCache:
    """A folder with arrays of int32 under keys of 32 bytes. Several processes may share it.

    A full cache takes no more entries, because a job reads its samples in turn, and would replace each entry before its
    next use. The next job makes room instead, by deleting the entries that were used longest ago.

    Attributes:
        missed_seconds: The time that computing the missing entries has taken so far.
        is_full: Whether an entry has been turned away for lack of room.
    """

    def __init__(self, folder: Path, max_bytes: int = MAX_BYTES) -> None:
        self._folder = folder
        self._max_bytes = max_bytes
        self._room: float | None = None
        self.missed_seconds = 0.0
        self.is_full = False

    def get(self, key: bytes) -> dict[str, Array] | None:
        """Return the flat arrays that were stored under `key`, or None if they are missing or damaged."""
        file = self._file(key)
        try:
            entry = _DECODER.decode(SecretBox(key).decrypt(file.read_bytes()))
        except OSError, CryptoError:
            return None
        with contextlib.suppress(OSError):  # a sandbox may not set times, and its cache serves only one job
            os.utime(file)
        return {name: np.frombuffer(data, dtype).astype(np.int32) for name, (dtype, data) in entry.items()}

    def put(self, key: bytes, arrays: Mapping[str, Array]) -> None:
        """Store `arrays` under `key`, each in as few bytes as its values need, unless there is no room."""
        content = SecretBox(key).encrypt(msgspec.msgpack.encode({name: _pack(each) for name, each in arrays.items()}))
        try:
            if self._room is None:
                self._room = self._make_room()
            if _disk_bytes(len(content)) <= self._room:
                self._file(key).write_bytes(content)  # a write that is cut short counts as damage
                self._room -= _disk_bytes(len(content))
            else:
                self.is_full = True
        except OSError as error:
            _log.warning("cannot keep the frozen layers' results in %s, so training is slower: %s", self._folder, error)
            self._room = 0
            self.is_full = True

    def _file(self, key: bytes) -> Path:
        return self._folder / blake3(key).hexdigest(16)

    def _make_room(self) -> float:
        """Shrink the cache to at most three quarters of its limit, and return the bytes that it may still take."""
        entries = {file: file.stat() for file in filesystem.private_directory(self._folder).iterdir()}
        used = sum(_disk_bytes(each.st_size) for each in entries.values())
        limit = min(self._max_bytes, _FREE_SHARE * (used + shutil.disk_usage(self._folder).free))
        for file in sorted(entries, key=lambda each: entries[each].st_mtime):
            if used <= 0.75 * limit:
                break
            filesystem.remove(file)
            used -= _disk_bytes(entries[file].st_size)
        return limit - used


def _disk_bytes(size: int) -> int:
    return math.ceil(size / _BLOCK_BYTES) * _BLOCK_BYTES


def _pack(values: Array) -> tuple[str, bytes]:
    dtype = next(each for each in _TYPES if np.iinfo(each).min <= values.min() and values.max() <= np.iinfo(each).max)
    return dtype, values.astype(dtype).tobytes()


class CachingExecutor(Executor):
    """Runs graphs on an `inner` executor, but takes what their frozen layers compute from a `cache` if it can."""

    def __init__(self, inner: Executor, frozen: Mapping[str, Frozen], cache: StateCache) -> None:
        super().__init__(frozen, inner.device)
        self.inner = inner
        self._cache = cache
        self._stages = WeakKeyDictionary[Graph, tuple[Stages, bytes] | None]()
        self._weight_digests: dict[str, bytes] = {}

    def accumulate_each(self, runs: Sequence[GraphRun], spare_bytes: int) -> None:
        self._accumulate_groups(runs, partial(self.inner.accumulate_each, spare_bytes=spare_bytes))

    def accumulate_in_order(self, runs: Iterable[GraphRun]) -> None:
        if is_gpu(self.inner.device):
            self._accumulate_groups(runs, self.inner.accumulate_in_order)
        else:  # the CPU gains nothing from holding several samples' states
            super().accumulate_in_order(runs)

    def release(self) -> None:
        self.inner.release()

    def prepare(self, runs: Iterable[GraphRun]) -> None:
        """Run the frozen layers of some `runs`, and keep their results, unless the cache has them."""
        for group in self._groups(runs):
            self._without_frozen_layers(group, self.inner.accumulate_in_order)

    def _accumulate_groups(self, runs: Iterable[GraphRun], accumulate: _Accumulate) -> None:
        for group in self._groups(runs):
            accumulate(self._without_frozen_layers(group, accumulate))
            self.device = self.inner.device

    def _groups(self, runs: Iterable[GraphRun]) -> Iterator[list[GraphRun]]:
        """Divide `runs` into consecutive groups whose frozen layers' results fit in memory together."""
        group: list[GraphRun] = []
        elements = 0
        for run in runs:
            found = self._split(run.graph)
            size = sum(math.prod(view.shape) for view in found[0].frozen.outputs.values()) if found else 0
            if elements + size > _GROUP_ELEMENTS:
                yield group
                group, elements = [], 0
            group.append(run)
            elements += size
        yield group

    def _without_frozen_layers(self, runs: Sequence[GraphRun], accumulate: _Accumulate) -> list[GraphRun]:
        """Return what remains of some `runs` once their frozen layers' results have been read, or computed and kept."""
        missing: dict[bytes, GraphRun] = {}
        rests = []
        cards = [self.inner.device] if is_gpu(self.inner.device) else []
        for graph, inputs, totals in runs:
            if not (found := self._split(graph)):
                rests.append(GraphRun(graph, inputs, totals))
                continue
            (frozen, rest), digest = found
            read = [inputs[name].tobytes() for name in frozen.inputs if name not in self._frozen]
            key = blake3(msgspec.msgpack.encode((digest, read, *cards))).digest()
            if stored := self._cache.get(key):
                states = {name: stored[name].reshape(view.shape) for name, view in frozen.outputs.items()}
            else:
                states = dict(missing.setdefault(key, GraphRun(frozen, inputs, zero_totals(frozen))).totals)
            rests.append(GraphRun(rest, {**inputs, **states}, totals))
        self._compute_and_keep(missing, accumulate)
        return rests

    def _compute_and_keep(self, missing: Mapping[bytes, GraphRun], accumulate: _Accumulate) -> None:
        is_kept = not self._cache.is_full  # otherwise a card would do the work twice in every pass, for nothing
        started = time.monotonic()
        with contextlib.ExitStack() as contexts:
            if is_kept and isinstance(self.inner, GuardedExecutor):
                contexts.enter_context(self.inner.repeating_all())
            accumulate(list(missing.values()))
        self._cache.missed_seconds += time.monotonic() - started
        if is_kept:
            for key, run in missing.items():
                self._cache.put(key, run.totals)

    def _accumulate(self, graph: Graph, arrays: Mapping[str, Frozen], totals: Mapping[str, Array]) -> None:
        inputs = {name: stored_array(each) for name, each in arrays.items() if name not in self._frozen}
        self.accumulate_each([GraphRun(graph, inputs, totals)], spare_bytes=0)

    def _split(self, graph: Graph) -> tuple[Stages, bytes] | None:
        """Return the halves of a graph and the digest of the frozen one, or None if the graph is run as a whole."""
        if graph not in self._stages:
            stages = split_graph(graph, self._frozen)
            self._stages[graph] = stages and (stages, self._digest(stages.frozen))
        return self._stages[graph]

    def _digest(self, graph: Graph) -> bytes:
        """Return a digest of a graph and its weights, which does not depend on where unrelated nodes had been."""
        hashes: list[bytes] = []
        for node in graph.nodes:
            operands = [(hashes[view.node], view.shape, view.strides, view.offset) for view in node.operands]
            is_weight = node.operator is Operator.INPUT and node.name in self._frozen
            content = self._digest_weight(node.name) if is_weight else node.name
            parts = (node.operator, node.dtype, node.shape, node.value, content, operands)
            hashes.append(blake3(msgspec.msgpack.encode(parts)).digest())
        outputs = {name: hashes[view.node] for name, view in graph.outputs.items()}
        samples = [name for name in graph.inputs if name not in self._frozen]
        return blake3(msgspec.msgpack.encode((VERSION, outputs, samples))).digest()

    def _digest_weight(self, name: str) -> bytes:
        if name not in self._weight_digests:
            weight = self._frozen[name]
            content = stored_array(weight).reshape(-1).view(np.uint8).data
            self._weight_digests[name] = blake3(content).digest() + encoding_of(weight).encode()
        return self._weight_digests[name]

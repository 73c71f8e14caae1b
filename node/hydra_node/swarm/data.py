"""Loads the samples that a swarm assigns to this member from the user's PyTorch dataset, stream or DataLoader."""

import copy
import itertools
import logging
import math
import random
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sized
from dataclasses import is_dataclass
from functools import partial
from types import SimpleNamespace
from typing import Any, cast

import numpy as np
import torch
from blake3 import blake3
from torch.utils.data import DataLoader, Dataset, IterableDataset, RandomSampler, SequentialSampler

from hydra_node.compute.data.sampler import Indices, Sampler
from hydra_node.swarm.errors import UnsupportedLoopError
from hydra_node.swarm.job import SwarmJob

log = logging.getLogger(__name__)

DEFAULT_MICRO_BATCH_SIZE = 1024
DRY_RUN_SAMPLES = 8
COMPARED_SAMPLES = 256
_WORKER_OPTIONS = ("num_workers", "worker_init_fn", "multiprocessing_context", "prefetch_factor", "timeout")

Collate = Callable[[list[Any]], Any]


class FixedRandomState:
    """A context in which the global random generators of Python, NumPy and torch follow a fixed sequence.

    The user's own sequence resumes afterwards. It makes a dataset with random augmentations comparable between members.
    """

    def __init__(self) -> None:
        self._python = random.Random(0).getstate()
        self._numpy = np.random.RandomState(0).get_state()
        self._torch = torch.Generator().manual_seed(0).get_state()

    def _swap(self, *_: object) -> None:
        current = random.getstate(), np.random.get_state(), torch.get_rng_state()
        random.setstate(self._python)
        np.random.set_state(self._numpy)
        torch.set_rng_state(self._torch)
        self._python, self._numpy, self._torch = current

    __enter__ = __exit__ = _swap


class Stream(Dataset[Any]):
    """An iterable that is repeated endlessly, as a dataset that can be read at any position.

    The latest `window` samples are kept. For an earlier one, the iterable starts over. It sees global random generators
    of its own, so that it shuffles alike on all members.
    """

    def __init__(self, iterable: Iterable[Any], window: int) -> None:
        self.iterable = iterable
        self._recent: deque[Any] = deque(maxlen=window)
        self._rewind()

    def _rewind(self) -> None:
        self._items = self._repeat()
        self._position = 0
        self._random = FixedRandomState()

    def __getitem__(self, index: int) -> Any:
        if index < self._position - len(self._recent):
            self._rewind()
        if index >= self._position:
            with self._random:
                self._recent.extend(itertools.islice(self._items, index + 1 - self._position))
            self._position = index + 1
        return self._recent[index - self._position]

    def _repeat(self) -> Iterator[Any]:
        while True:
            items = iter(self.iterable)
            first = list(itertools.islice(items, 1))
            if not first:
                raise UnsupportedLoopError("the data stream is empty, or cannot be iterated again for a new epoch")
            yield from itertools.chain(first, items)


class BatchSource:
    """Turns the sample positions that a swarm assigns into collated micro-batches from a dataset or DataLoader.

    A *position* counts samples from the start of training, across epochs and before shuffling. The arguments are those
    of `Swarm.batches`.

    Raises:
        UnsupportedLoopError: The DataLoader has its own sampler or no batch.
    """

    def __init__(self, data: Any, job: SwarmJob, micro_batch_size: int | None, collate: Collate | None) -> None:
        loader = data if isinstance(data, DataLoader) else DataLoader(data, DEFAULT_MICRO_BATCH_SIZE)
        self._dataset: Any = loader.dataset
        self._sampler: Sampler | None = None
        self.micro_batch_size = micro_batch_size or loader.batch_size or 0
        is_stream = isinstance(loader.dataset, IterableDataset)
        sampler = loader.sampler
        is_plain = type(sampler) is SequentialSampler or (type(sampler) is RandomSampler and not sampler.replacement)
        if not loader.batch_size or not (is_stream or is_plain):
            raise UnsupportedLoopError(
                "the DataLoader has its own sampler or no batch_size, but the swarm decides who trains on what",
                remedy="pass batch_size and shuffle only; to weight samples, repeat them in a Subset",
            )

        workers = {name: getattr(loader, name) for name in _WORKER_OPTIONS}
        size = 0 if is_stream else len(cast(Sized, loader.dataset))
        if is_stream:
            samples = DataLoader(self._dataset, None, collate_fn=_unchanged, generator=torch.Generator(), **workers)
            self._dataset = Stream(samples, max(DRY_RUN_SAMPLES, 2 * job.global_batch))
            workers = {}
        elif loader is not data or isinstance(sampler, RandomSampler):
            self._sampler = Sampler(job.seed, size)

        # An epoch of a DataLoader ends with a short or dropped batch, so the rest of its last step has no samples.
        self._epoch_samples = 0
        if loader is data and not is_stream and not job.private_data:
            self._epoch_samples = size
            if loader.drop_last:
                self._epoch_samples -= size % loader.batch_size
            if not self._epoch_samples:
                raise UnsupportedLoopError("the DataLoader yields no batch")
        self._epoch_positions = math.ceil(self._epoch_samples / job.global_batch) * job.global_batch

        self._collate = collate or loader.collate_fn
        self._indices: list[list[int]] = []  # refilled by `load`, so that the workers persist
        self._loader = DataLoader(
            self._dataset,
            batch_sampler=self._indices,
            collate_fn=self._collate,
            pin_memory=loader.pin_memory,
            persistent_workers=bool(workers.get("num_workers")),
            # Seeds the workers without drawing from the user's generator, which all members may have seeded alike.
            generator=torch.Generator().manual_seed(random.SystemRandom().getrandbits(63)),
            **workers,
        )

    def load(self, micro_batches: Iterable[Indices]) -> Iterator[tuple[Any, int]]:
        """Load one collated batch for each array of sample positions, and yield it with its number of samples.

        If no sample is left of an array, the result is `(None, 0)`.
        """
        indices = [self._indices_at(positions).tolist() for positions in micro_batches]
        self._indices[:] = filter(None, indices)
        batches = iter(self._loader)
        return (_counted(next(batches) if each else None, len(each)) for each in indices)

    def load_dry_run(self, count: int) -> list[Callable[[], tuple[Any, int]]]:
        """Return the batches that test the user's loop: `count` samples, and two unequal parts of them.

        Each is a function that returns a freshly collated batch and its size. A single sample has no parts.

        Raises:
            UnsupportedLoopError: The collate function drops all samples that were tried.
        """
        for start in range(0, DRY_RUN_SAMPLES * count, count):
            indices = np.arange(start, start + count)
            if not isinstance(self._dataset, Stream):  # neighbors in a sorted dataset are too much alike
                indices = indices * (1 + len(self._dataset) // (count + 1)) % len(self._dataset)
            samples = [self._dataset[index] for index in indices.tolist()]
            if self._collate(copy.deepcopy(samples)) is not None:
                split = max(1, (count - 1) // 2)
                parts = [samples, samples[:split], samples[split:]] if count > 1 else [samples]
                return [partial(self._collate_copy, each) for each in parts]
        raise UnsupportedLoopError("the collate function dropped all of the first samples")

    def describe(self) -> dict[str, str]:
        """Return facts about the dataset by name, such as its length, which members compare to check that theirs match.

        One fact is a digest of samples at evenly spaced indices, or of the first samples of a stream.
        """
        facts = {
            "shuffling of the dataset": str(self._sampler is not None),
            "samples per epoch": str(self._epoch_samples),
        }
        if not isinstance(self._dataset, Stream):
            facts["length of the dataset"] = str(len(self._dataset))
        digest = self._digest()
        if digest == self._digest():
            return facts | {"samples of the dataset (see SwarmJob.private_data)": digest}
        log.warning("the dataset is random in spite of fixed seeds, so members cannot check that they have the same")
        return facts

    def _collate_copy(self, samples: list[Any]) -> tuple[Any, int]:
        return _counted(self._collate(copy.deepcopy(samples)), len(samples))

    def _indices_at(self, positions: Indices) -> Indices:
        if self._epoch_samples:
            epochs, offsets = np.divmod(positions, self._epoch_positions)
            positions = (epochs * len(self._dataset) + offsets)[offsets < self._epoch_samples]
        if self._sampler is None or not len(positions):
            return positions if isinstance(self._dataset, Stream) else positions % len(self._dataset)
        runs = np.split(positions, np.flatnonzero(np.diff(positions) != 1) + 1)
        return np.concatenate([self._sampler.indices(int(run[0]), int(run[-1]) + 1) for run in runs])

    def _digest(self) -> str:
        with FixedRandomState():
            if isinstance(self._dataset, Stream):
                samples: Iterable[Any] = itertools.islice(self._dataset.iterable, COMPARED_SAMPLES)
            else:
                size = len(self._dataset)
                samples = (self._dataset[index] for index in range(0, size, math.ceil(size / COMPARED_SAMPLES)))
            return blake3(repr([[*map(_summarize, _leaves(each))] for each in samples]).encode()).hexdigest()


def _counted(batch: Any, requested: int) -> tuple[Any, int]:
    """Return a batch with its size, which is below `requested` if the collate function dropped samples."""
    if batch is None:
        return None, 0
    lengths = {len(each) for each in _leaves(batch) if isinstance(each, torch.Tensor | np.ndarray) and each.ndim}
    return batch, min(requested, lengths.pop()) if len(lengths) == 1 else requested


def _leaves(value: Any) -> Iterator[Any]:
    if isinstance(value, SimpleNamespace) or (is_dataclass(value) and hasattr(value, "__dict__")):
        yield from _leaves(vars(value))
    elif isinstance(value, Mapping | list | tuple):
        for each in value.values() if isinstance(value, Mapping) else value:
            yield from _leaves(each)
    else:
        yield value


def _summarize(value: Any) -> object:
    """Floats are rounded, since preprocessing differs in the last bits between machines."""
    if isinstance(value, torch.Tensor):
        value = (value.float() if value.is_floating_point() else value).detach().to_dense().cpu()
    array = np.asarray(value)
    if array.dtype.kind == "f":
        return array.shape, [f"{part.clip(0).sum(dtype=np.float64):.3g}" for part in (array, -array)]
    return type(value).__name__ if array.dtype.kind == "O" else blake3(array.tobytes()).hexdigest(8)


def _unchanged(sample: Any) -> Any:
    return sample

"""The processes that torchrun starts for one member. Rank 0 talks to the swarm, and the others mirror it over gloo.

torchrun stops all of its processes when one fails, so they fail together, and must not count as several votes.
"""

import os
from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from enum import IntEnum
from typing import Any, Self

import numpy as np
import torch
from torch import distributed

from hydra_node.compute.data.sampler import Indices
from hydra_node.compute.optim.optimizers import Vector
from hydra_node.swarm import update
from hydra_node.swarm.model import LoopModel

ROOT_RANK = 0
TIMEOUT = timedelta(days=365)  # the other ranks idle for as long as rank 0 waits for the swarm


class Command(IntEnum):
    """What rank 0 tells the others to do."""

    STOP = 0
    BATCH = 1
    ADOPT = 2
    APPLY = 3
    LOAD = 4
    CAUGHT_UP = 5


@dataclass
class Ranks:
    """This process's rank among the processes of one member. With a single process, the methods do nothing."""

    count: int = 1
    rank: int = ROOT_RANK
    _group: Any = None
    _stopped: bool = False

    @classmethod
    def connect(cls) -> Self:
        """Meet the other processes that torchrun has started, if there are any."""
        count = int(os.environ.get("WORLD_SIZE", "1"))
        if count == 1:
            return cls()
        if not distributed.is_initialized():
            distributed.init_process_group("gloo")
        return cls(count, distributed.get_rank(), distributed.new_group(backend="gloo", timeout=TIMEOUT))

    def share(self, positions: Indices) -> Indices:
        """Return this process's part of the member's positions."""
        return np.array_split(positions, self.count)[self.rank]

    def reduce(self, vector: Vector) -> None:
        """Add the vectors of the other processes to that of rank 0."""
        if self.count > 1:
            distributed.reduce(torch.from_numpy(vector), ROOT_RANK, group=self._group)

    def send(self, command: Command, payload: Any = b"") -> None:
        """On rank 0, pass a command and its payload, a contiguous buffer, to the other ranks, which `follow`."""
        if self.count > 1 and not self._stopped:
            data = np.frombuffer(payload, np.uint8).copy()
            self._broadcast(np.array([command, len(data)]))
            self._broadcast(data)

    def from_root(self, data: bytes) -> bytes:
        """Return the `data` that rank 0 has passed. All processes must call this method."""
        if self.count == 1:
            return data
        (size,) = self._broadcast(np.array([len(data)]))
        return self._broadcast(np.resize(np.frombuffer(data, np.uint8), size)).tobytes()

    def detach(self) -> None:
        """On rank 0, send nothing more. After an error, the others may be anywhere; torchrun will stop them."""
        self._stopped = True

    def follow(self, model: LoopModel, until: Callable[[], bool]) -> Indices | None:
        """Repeat rank 0's changes to `model` until rank 0 sends sample positions, and return those.

        Returns None once `until()` is true or rank 0 has stopped.
        """
        while not self._stopped and not until():
            command, size = self._broadcast(np.zeros(2, np.int64))
            data = self._broadcast(np.empty(size, np.uint8))
            match Command(command):
                case Command.STOP:
                    self._stopped = True
                case Command.BATCH:
                    return data.view(np.int64)
                case Command.ADOPT:
                    model.adopt(data.view(np.float32))
                case Command.APPLY:
                    model.apply(data.view(np.float32))
                case Command.LOAD:
                    model.load_state(update.load_state(data.data))
                case Command.CAUGHT_UP:
                    model.end_replay()
        return None

    def _broadcast(self, array: np.ndarray[Any, Any]) -> np.ndarray[Any, Any]:
        distributed.broadcast(torch.from_numpy(array), ROOT_RANK, group=self._group)
        return array

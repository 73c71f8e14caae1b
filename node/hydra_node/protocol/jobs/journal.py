"""The files from which a trainer or a validator can return to the certified head, and which it serves to the others.

A journal is a folder with three kinds of file, each written atomically:

    state-N      a checkpoint of the state after N steps
    step-N       the record, votes and result of step N
    view-A-N     view N of attempt A, against which the votes are checked

Nothing in it is trusted. A state that is rebuilt from it counts only if it has the digest that the chain names.
"""

import contextlib
import re
import time
from collections.abc import Collection, Iterable, Sequence
from pathlib import Path

import numpy as np

from hydra_node.allreduce.core import messages
from hydra_node.allreduce.core.log import Entry
from hydra_node.allreduce.core.record import StepRecord
from hydra_node.allreduce.errors import MalformedMessageError
from hydra_node.allreduce.tensor.vectors import from_bytes
from hydra_node.compute.data.sampler_state import InvalidPlanError
from hydra_node.compute.engine.program import Program
from hydra_node.compute.engine.state import InvalidStateError, TrainState
from hydra_node.ipfs.disk import atomic_write
from hydra_node.protocol.jobs.head import Head
from hydra_node.protocol.jobs.segments import InvalidStepError

FILE_NAME = re.compile(r"(state|step|view-[0-9]{1,10})-[0-9]{1,10}")


def state_file(step: int) -> str:
    return f"state-{step}"


def step_file(step: int) -> str:
    return f"step-{step}"


def view_file(attempt: int, number: int) -> str:
    return f"view-{attempt}-{number}"


def parse_entry(data: bytes | memoryview) -> Entry:
    """Decode the file of a step or a view. Raises InvalidStepError."""
    try:
        entries = messages.unpack_entries((memoryview(data),))
    except MalformedMessageError as error:
        raise InvalidStepError(f"a journal's file is malformed: {error.what}") from error
    if len(entries) != 1:
        raise InvalidStepError(f"a journal's file has {len(entries)} entries", expected="one")
    return entries[0]


class Journal:
    """A journal in `folder`. One thread may write while others read. All methods block and may raise OSError."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._opened_at = time.time()
        self._views: list[Entry] = []  # the latest that this process has written

    def states(self) -> list[int]:
        """Return the steps of the checkpoints, in ascending order."""
        return self._numbers("state")

    def add_step(self, attempt: int, views: Sequence[Entry], entry: Entry) -> None:
        """Store the next step with all `views` of its attempt so far.

        This replaces the same step of an abandoned branch, and drops the checkpoints that followed from that one.
        Nothing else ever deletes a step beyond the head, so a validator keeps whatever it has signed for.
        """
        self._delete(state_file(step) for step in self.states() if step > entry.record.step)
        self.add_proof(attempt, views, entry)

    def add_proof(self, attempt: int, views: Sequence[Entry], entry: Entry) -> None:
        """Like `add_step`, for the step that leads to a state which the journal already has."""
        if views and views[:1] != self._views[:1]:
            self._delete(name for name in self._names() if self._is_leftover(name, attempt))
        for number, view in enumerate(views, start=1):
            if self._views[number - 1 : number] != [view]:
                self.write(view_file(attempt, number), messages.pack_entries([view]))
        self._views = list(views)
        self.write(step_file(entry.record.step), messages.pack_entries([entry]))

    def _is_leftover(self, name: str, attempt: int) -> bool:
        """Return whether a file is a view of another attempt, or one that an earlier process did not finish."""
        if FILE_NAME.fullmatch(name):
            return name.startswith("view-") and not name.startswith(f"view-{attempt}-")
        with contextlib.suppress(FileNotFoundError):  # another thread has just renamed it
            return (self.folder / name).stat().st_mtime < self._opened_at
        return False

    def add_state(self, state: TrainState) -> None:
        self.write(state_file(state.step), state.buffers())

    def write(self, name: str, parts: Iterable[memoryview]) -> None:
        self.folder.mkdir(parents=True, exist_ok=True)
        with atomic_write(self.folder / name) as file:
            file.writelines(parts)

    def checkpoint(self, state: TrainState, head_step: int, interval: int, keep: Collection[int] = ()) -> None:
        """Save `state` if a checkpoint is due, and delete what is no longer needed to return to the head.

        A checkpoint becomes useful once the head has passed it. Until then, the one before it stays and no further one
        is saved, so the journal's size does not depend on the length of the job.

        Args:
            state: The current state.
            head_step: The earliest step that must remain within reach.
            interval: The fewest steps between two checkpoints.
            keep: Steps whose checkpoints must not be deleted.
        """
        states = self.states()
        base = max((step for step in states if step <= head_step), default=0)
        self._delete(state_file(step) for step in states if step < base and step not in keep)
        # The step just before the checkpoint proves its place in the swarm's log.
        self._delete(step_file(step) for step in self._numbers("step") if step < base - 1)
        if base == max(states, default=0) and state.step >= base + interval:
            self.add_state(state)

    def entry(self, name: str) -> Entry:
        """Return a stored step or view. Raises FileNotFoundError or InvalidStepError."""
        return parse_entry((self.folder / name).read_bytes())

    def read_step(self, attempt: int, step: int, known_views: int) -> tuple[list[Entry], Entry]:
        """Return the views after the first `known_views`, and the step that follows them. Raises like `entry`."""
        entry = self.entry(step_file(step))
        numbers = range(known_views + 1, entry.record.view + 1)
        return [self.entry(view_file(attempt, number)) for number in numbers], entry

    def proof(self, head: Head) -> list[Entry]:
        """Return the views and the step that locate the head in its attempt's log; empty if any is missing."""
        try:
            if head.step == head.first_step:
                return [self.entry(view_file(head.attempt, 1))]
            views, last = self.read_step(head.attempt, head.step - 1, 0)
        except (FileNotFoundError, InvalidStepError):
            return []
        return [*views, Entry(last.record, last.commit_proof)]

    def rebuild(self, program: Program, step: int, digest: bytes, threads: int = 1) -> TrainState | None:
        """Return the state after `step` steps, or None unless this journal leads to one with that `digest`."""
        if step == 0:
            return TrainState.initial(program, threads)
        base = max((each for each in self.states() if each <= step), default=0)
        if not set(self._numbers("step")).issuperset(range(base, step)):
            return None
        try:
            state = self._load(program, base, threads)
            while state.step < step:
                self._apply_next(state, program)
        except (FileNotFoundError, InvalidStateError, InvalidStepError, InvalidPlanError):
            return None
        return state if state.digest() == digest else None

    def _load(self, program: Program, step: int, threads: int) -> TrainState:
        if step == 0:
            return TrainState.initial(program, threads)
        data = np.fromfile(self.folder / state_file(step), np.uint8).data
        return TrainState.from_bytes(program, data, threads)

    def _apply_next(self, state: TrainState, program: Program) -> None:
        entry = self.entry(step_file(state.step))
        record = entry.record
        if not isinstance(record, StepRecord) or len(entry.result) != 4 * program.spec.parameters:
            raise InvalidStepError(f"the file of step {state.step} holds no result")
        sampler = state.sampler_state.after(record.ranges, record.contributors, program.spec.global_batch)
        state.apply(from_bytes(entry.result), sampler)

    def _names(self) -> list[str]:
        return [file.name for file in self.folder.iterdir()] if self.folder.is_dir() else []

    def _numbers(self, kind: str) -> list[int]:
        names = (name for name in self._names() if name.startswith(f"{kind}-") and FILE_NAME.fullmatch(name))
        return sorted(int(name.rpartition("-")[2]) for name in names)

    def _delete(self, names: Iterable[str]) -> None:
        for name in list(names):
            (self.folder / name).unlink(missing_ok=True)

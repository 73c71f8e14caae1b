"""Run a speech model on a Ray cluster, for `transcribe --ray`. Importing this module needs Ray.

This machine decodes and cuts the recordings, and writes the drafts. A worker needs no shared folder: it reads the model
from Ray's object store, and gets one piece of sound at a time.
"""

import contextlib
import queue
import threading
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import numpy as np
import ray
from ray.exceptions import RayActorError, RayError

from hydra_node.errors import HydraError
from hydra_node.events import Listener, Note, Notice
from hydra_node.models.speech.alignment import Word
from hydra_node.models.speech.recognizers import Drafter, load_drafter
from hydra_node.system.sandbox.scratch import temporary_folder
from hydra_node.system.terminal import pluralize

ANSWER_SECONDS = 600.0
"""After this time without an answer, a worker counts as lost, also if a busy cluster has not started it."""
_BASE_BYTES = 600_000_000  # of a process that has imported torch
_MODEL_COPIES = 2  # the weights are stored in 16 bits, and most processors compute with 32


class DraftingActor:
    """The Ray actor that holds one copy of a speech model, given its `files` as references to Ray's object store."""

    def __init__(self, files: Mapping[str, Any]) -> None:
        import torch

        torch.set_num_threads(1)
        with temporary_folder() as folder:
            for name, content in files.items():
                (folder / name).write_bytes(ray.get(content))
            self._drafter = load_drafter(folder)

    def clip_lengths(self) -> dict[str, float]:
        """Return the lengths of the model's training clips."""
        return self._drafter.clip_lengths

    def draft(self, sound: Any) -> tuple[str, list[Word]]:
        """Return the text of a piece of sound, and its words with their times."""
        return self._drafter.draft(np.array(sound))  # the array in the object store is read-only


class _Workers:
    """Lends the actors to one thread each, and goes on without those that fail, until none is left."""

    def __init__(self, actors: list[Any], report: Listener) -> None:
        self._idle = queue.SimpleQueue[Any]()
        for actor in actors:
            self._idle.put(actor)
        self._left = len(actors)
        self._report = report
        self._lock = threading.Lock()
        self._failure = ""

    def call(self, method: str, *arguments: object) -> Any:
        while (actor := self._idle.get()) is not None:
            try:
                result = ray.get(getattr(actor, method).remote(*arguments), timeout=ANSWER_SECONDS)
            except RayError as error:
                cause = str(error).strip().rpartition("\n")[2]  # a traceback precedes it
                self._drop(actor, "its process died" if isinstance(error, RayActorError) and not cause else cause)
            else:
                self._idle.put(actor)
                return result
        self._idle.put(None)
        remedy = "repeat the command, which goes on where it stopped, or omit --ray"
        raise HydraError(f"every worker on the Ray cluster has failed ({self._failure[:200]})", remedy=remedy)

    def stop(self) -> None:
        """Let every thread that waits for an actor fail, without a warning."""
        with self._lock:
            self._left = 0
        self._idle.put(None)

    def _drop(self, actor: Any, cause: str) -> None:
        with self._lock:
            if not self._left:
                return
            self._left, self._failure = self._left - 1, cause
            if self._left:
                self._report(Notice(f"warning: going on without a worker on the Ray cluster ({cause[:200]})"))
            else:
                self._idle.put(None)
        ray.kill(actor)


@contextlib.contextmanager
def drafter_on_ray(model: Path, report: Listener) -> Iterator[tuple[Drafter, int]]:
    """Load an exported speech model on each core of the cluster that has the memory for it. Blocking.

    Yields:
        A drafter that computes on those cores, and their number.

    Raises:
        HydraError: No node has room for the model, or no worker can load it.
    """
    paths = [each for each in model.glob("*") if each.is_file() and each.suffix != ".onnx"]
    if not paths:
        load_drafter(model)  # which says what is wrong with the folder
    memory = _BASE_BYTES + _MODEL_COPIES * sum(each.stat().st_size for each in paths)
    nodes = [node["Resources"] for node in ray.nodes() if node["Alive"]]
    count = sum(int(min(node.get("CPU", 0), node.get("memory", 0) // memory)) for node in nodes)
    if not count:
        expected = f"a node with a CPU and {memory / 1e9:.1f} GB of memory"
        raise HydraError("no node of the Ray cluster can run this model", expected=expected, remedy="omit --ray")
    report(Note(f"transcribing on {pluralize(count, 'core')} of the Ray cluster"))
    files = {each.name: ray.put(np.fromfile(each, np.uint8)) for each in paths}
    kind: Any = ray.remote(DraftingActor).options(num_cpus=1, memory=memory)
    actors = [kind.remote(files) for _ in range(count)]
    workers = _Workers(actors, report)
    try:
        yield Drafter(workers.call("clip_lengths"), lambda sound: workers.call("draft", sound)), count
    finally:
        workers.stop()
        for actor in actors:
            ray.kill(actor)

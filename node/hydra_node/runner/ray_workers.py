"""Workers on a Ray cluster that recompute a job's training steps for `job verify`. Importing this module needs Ray.

A worker needs no shared folder, chain or peer. It reads the job's program and data from Ray's object store, and gets a
training state with each task. The program runs in a sandbox there too.
"""

import asyncio
import contextlib
import copy
import logging
import textwrap
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from typing import Any, Self

import numpy as np
import psutil
import ray
from numpy.typing import NDArray
from ray.exceptions import RayActorError, RayError

from hydra_node.compute.data.samples import SampleSource
from hydra_node.compute.engine.model import Model
from hydra_node.compute.engine.state import TrainState, max_state_bytes
from hydra_node.compute.engine.workload import WorkerOptions
from hydra_node.compute.spec import TrainingSpec
from hydra_node.errors import HydraError
from hydra_node.ipfs.blocks import Blocks
from hydra_node.ipfs.errors import StorageError
from hydra_node.ipfs.ipld.cid import Cid, Multicodec
from hydra_node.ipfs.ipld.links import decode_links
from hydra_node.runner.sandbox import JobSandbox
from hydra_node.runner.verification import CertifiedJob, ReplayTask, ReplayWorker
from hydra_node.system.memory import MEMORY_SHARE

BUNDLE_BYTES = 16 << 20
PING_SECONDS = 10.0
SILENCE_SECONDS = 120.0  # after which a worker counts as lost, also if a busy cluster has not started it
CLOSE_SECONDS = 2.0
_STATE_COPIES = 3  # in the verifier's memory for each worker: the current state, and one in transit each way

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class SharedInputs:
    """A job's program and dataset in Ray's object store, which spills to disk what does not fit in memory.

    Attributes:
        bundles: References to arrays of concatenated blocks. A node downloads a bundle when it first reads from it.
        places: The index of each block's bundle and the block's position in it, by binary CID.
    """

    bundles: list[Any]
    places: dict[bytes, tuple[int, slice]]

    @classmethod
    def upload(cls, ipfs: Blocks, spec: TrainingSpec) -> Self:
        """Copy a job's program and dataset from the block store into Ray's object store. Blocking.

        `pin_inputs` must have bounded their size.
        """
        bundles: list[Any] = []
        places = {}
        bundle = bytearray()
        for cid, block in _blocks_under(ipfs, {Cid.parse(spec.program), Cid.parse(spec.dataset)}):
            if len(bundle) >= BUNDLE_BYTES:
                bundles.append(ray.put(np.frombuffer(bundle, np.uint8)))
                bundle = bytearray()
            places[bytes(cid)] = (len(bundles), slice(len(bundle), len(bundle) + len(block)))
            bundle += block
        bundles.append(ray.put(np.frombuffer(bundle, np.uint8)))
        return cls(bundles, places)


def count_possible_workers(spec: TrainingSpec, worker_bytes: int) -> int:
    """Return how many replay workers, each with one CPU and `worker_bytes` of memory, the Ray cluster can run.

    Blocking.

    This machine's free memory also limits the number, since it holds copies of each worker's training state.

    Raises:
        HydraError: No node of the cluster has room for one.
    """
    nodes = [node["Resources"] for node in ray.nodes() if node["Alive"]]
    workers = sum(int(min(node.get("CPU", 0), node.get("memory", 0) // worker_bytes)) for node in nodes)
    if not workers:
        raise HydraError(
            "no node of the Ray cluster can replay this job",
            expected=f"a node with a CPU and {worker_bytes / 1e9:.1f} GB of memory",
            remedy="add one, or omit --ray",
        )
    spare_bytes = int(MEMORY_SHARE * psutil.virtual_memory().available)
    served = spare_bytes // (_STATE_COPIES * max_state_bytes(spec))
    return min(workers, max(1, served))


@contextlib.asynccontextmanager
async def ray_worker(certified: CertifiedJob, inputs: SharedInputs, worker_bytes: int) -> AsyncIterator[ReplayWorker]:
    """Start a worker on the Ray cluster, and yield a function that has it replay training steps from a given state.

    The worker reserves one CPU and `worker_bytes` of memory, and is killed when the context ends.
    """
    # The second thread answers pings while the first replays.
    actor: Any = ray.remote(ReplayActor).options(num_cpus=1, memory=worker_bytes, max_concurrency=2).remote()

    async def advance(state: TrainState, task: ReplayTask) -> TrainState:
        call = await asyncio.to_thread(lambda: actor.advance.remote(_as_array(state), task))
        reached = await _result(actor, call)
        return await asyncio.to_thread(TrainState.from_bytes, certified.model.program, reached.data)

    try:
        await _result(actor, actor.open.remote(inputs, certified.spec))
        yield advance
    finally:
        try:
            await asyncio.wait_for(actor.close.remote(), CLOSE_SECONDS)
        except RayError, TimeoutError:
            _log.debug("a Ray worker did not close its sandbox; the node's next sandbox deletes its files")
        finally:
            ray.kill(actor)


class ReplayActor:
    """The Ray actor that recomputes a job's training steps in a sandbox on a cluster node. `ray_worker` controls it."""

    _model: Model
    _samples: SampleSource

    def __init__(self) -> None:
        self._sandbox = JobSandbox()

    def open(self, inputs: SharedInputs, spec: TrainingSpec) -> None:
        """Load the job's program and dataset into the actor's sandbox. Call this before `advance`."""
        worker = WorkerOptions(device="cpu")  # the actor reserves no GPU
        self._model, self._samples = self._sandbox.open(_SharedInputsClient(inputs), spec, worker)

    def advance(self, state: NDArray[np.uint8], task: ReplayTask) -> NDArray[np.uint8]:
        """Recompute the training steps of `task` from a serialized `state`, and return the resulting state, serialized.

        At a false step it merely stops, and leaves the verdict to the verifier.
        """
        # The loaded state may share its memory with the array, which belongs to Ray's object store.
        reached = copy.deepcopy(TrainState.from_bytes(self._model.program, state.data))
        task.run(self._model, self._samples, reached)
        return _as_array(reached)

    def ping(self) -> None:
        """Do nothing. The verifier calls it during a long replay to check that the actor's process still responds."""

    def close(self) -> None:
        """End the sandbox, and delete its temporary files."""
        self._sandbox.close()


_READ_ONLY = "a Ray worker can only read the inputs of its job"


class _SharedInputsClient(Blocks):
    def __init__(self, inputs: SharedInputs) -> None:
        self._inputs = inputs

    def block(self, cid: Cid, *, timeout: float | None = None) -> bytes:
        index, position = self._inputs.places[bytes(cid)]
        bundle: Any = ray.get(self._inputs.bundles[index])
        block = bytes(bundle[position])
        cid.verify(block)
        return block

    def put_blocks(self, codec: Multicodec, blocks: dict[Cid, bytes]) -> None:
        raise StorageError(_READ_ONLY)

    def pin(self, cid: Cid, *, max_bytes: int = 0, timeout: float | None = None) -> None:
        raise StorageError(_READ_ONLY)

    def unpin(self, cid: Cid) -> None:
        raise StorageError(_READ_ONLY)


async def _result(actor: Any, call: Any) -> Any:
    """Return the result of a call to an actor, or raise HydraError.

    A step may take any time, so the call has no timeout. Ray reports a dead actor, and pings find a frozen one.
    """
    result = asyncio.ensure_future(call)
    try:
        while True:
            await asyncio.wait([result], timeout=PING_SECONDS)
            if result.done():
                return result.result()
            await asyncio.wait_for(actor.ping.remote(), SILENCE_SECONDS)
    except RayError as error:
        cause = str(error).strip().rpartition("\n")[2]  # a traceback precedes it
        if isinstance(error, RayActorError):
            raise HydraError(f"its process died ({textwrap.shorten(cause, 160)})") from error
        raise HydraError(f"Ray reports: {cause}") from error
    except TimeoutError as error:
        raise HydraError(f"it has not answered for {SILENCE_SECONDS:.0f} s") from error
    finally:
        result.cancel()


def _as_array(state: TrainState) -> NDArray[np.uint8]:
    return np.frombuffer(state.to_bytes(), np.uint8)


def _blocks_under(ipfs: Blocks, roots: set[Cid]) -> Iterator[tuple[Cid, bytes]]:
    seen = set(roots)
    waiting = list(roots)
    while waiting:
        cid = waiting.pop()
        block = ipfs.block(cid)
        yield cid, block
        links = set(decode_links(cid, block)) - seen
        seen |= links
        waiting += links

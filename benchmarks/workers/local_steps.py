"""One trainer of `benchmarks.local_steps`. It prints its address at startup and its results on exit."""

import asyncio
import sys
import time
from pathlib import Path

from benchmarks.local_steps import TRAINERS, build_spec, split_text
from benchmarks.support.processes import emit
from hydra_node import allocator
from hydra_node.collective.options import Options
from hydra_node.collective.protocol.record import Ranges
from hydra_node.collective.protocol.workload import CommittedStep, Contribution
from hydra_node.collective.runtime.driver import Collective
from hydra_node.p2p.address import PeerAddress
from hydra_node.p2p.identity import Identity
from hydra_node.p2p.node.peer import PeerNode
from hydra_node.training.engine.evaluate import evaluate
from hydra_node.training.engine.workload import TrainingWorkload
from hydra_node.training.tasks.registry import load_task


class TimedWorkload(TrainingWorkload):
    """Tracks compute time and the wall time since the start of the first step."""

    began = ended = computing = 0.0

    async def contribute(self, step: int, ranges: Ranges) -> Contribution:
        started = time.monotonic()
        self.began = self.began or started
        contribution = await super().contribute(step, ranges)
        self.computing += time.monotonic() - started
        return contribution

    async def apply(self, committed: CommittedStep) -> bytes:
        digest = await super().apply(committed)
        self.ended = time.monotonic()
        return digest


async def main(text: str, outer_steps: int, host: str, bootstrap: list[str]) -> None:
    spec = build_spec(text, outer_steps)
    train, validation = split_text(text, spec)
    identity = Identity.generate()
    async with PeerNode.start(identity, host, 0, [PeerAddress.parse(each) for each in bootstrap]) as node:
        emit(address=str(node.address))
        with TimedWorkload(load_task(spec), train, str(node.peer_id)) as workload:
            options = Options(min_members=TRAINERS, codec=spec.codec, clip_slack=spec.clip, min_timeout=60.0)
            await Collective(node, identity, b"local steps", workload, options).run(spec.steps)
            loss = evaluate(load_task(spec), workload.training.parameters, validation).loss
            emit(computing=workload.computing / (workload.ended - workload.began), loss=loss)


if __name__ == "__main__":
    allocator.retain_freed_memory()
    asyncio.run(main(Path(sys.argv[1]).read_text(), int(sys.argv[2]), sys.argv[3], sys.argv[4:]))

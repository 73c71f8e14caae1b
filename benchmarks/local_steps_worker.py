"""One trainer of `benchmarks.local_steps`: it says where it can be reached, and at the end how it went."""

import asyncio
import json
import sys
import time
from pathlib import Path

from benchmarks.local_steps import TRAINERS, rows_of, spec_of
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


class Timed(TrainingWorkload):
    """Knows how long it has computed, and since when: the first step's beginning."""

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


def say(**facts: object) -> None:
    print(json.dumps(facts), flush=True)


async def main(text: str, agreements: int, host: str, bootstrap: list[str]) -> None:
    spec = spec_of(text, agreements)
    train, held_out = rows_of(text, spec)
    identity = Identity.generate()
    async with PeerNode.start(identity, host, 0, [PeerAddress.parse(each) for each in bootstrap]) as node:
        say(address=str(node.address))
        with Timed(spec, train, str(node.peer_id)) as workload:
            options = Options(min_members=TRAINERS, codec=spec.codec, clip_slack=spec.clip, floor=60.0)
            await Collective(node, identity, b"local steps", workload, options).run(spec.steps)
            loss = evaluate(spec, workload.training.parameters, held_out).loss
            say(computing=workload.computing / (workload.ended - workload.began), loss=loss)


if __name__ == "__main__":
    allocator.keep_freed()
    asyncio.run(main(Path(sys.argv[1]).read_text(), int(sys.argv[2]), sys.argv[3], sys.argv[4:]))

"""The cost of an audit relative to the training that it checks: `python -m benchmarks.audit [--json PATH]`.

After each round, an auditor fetches the evidence from another host, judges it and stores the result and checkpoint.
The figure is the mean CPU time of that, including the sender's, over that of the trainers' gradients. An audit rate of
0 still checks all signatures and replays all states.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import hashlib
import tempfile
import time
from collections.abc import Iterable, Sequence
from pathlib import Path
from statistics import mean
from typing import Any

import msgspec
from sklearn.datasets import load_digits

from benchmarks.support import result
from hydra_node.chain.bindings import structs
from hydra_node.chain.bindings.structs import TrainingTerms
from hydra_node.chain.enums import Kind, State
from hydra_node.collective.protocol import certificate, record
from hydra_node.collective.protocol.certificate import Certificate
from hydra_node.collective.protocol.keys import IdentityKeys
from hydra_node.collective.protocol.record import Record, StepRecord
from hydra_node.collective.protocol.ruling import Ruling
from hydra_node.collective.tensor import vectors
from hydra_node.host import Host
from hydra_node.p2p.identity import Identity
from hydra_node.settlements import SettlementDocument
from hydra_node.storage.ipld import dag
from hydra_node.storage.kubo.client import IpfsClient
from hydra_node.training.config.presets import digits_spec
from hydra_node.training.config.spec import TrainingSpec, vector_format
from hydra_node.training.data.sampler import Sampler
from hydra_node.training.data.samples import Samples, for_spec
from hydra_node.training.engine import compute
from hydra_node.training.engine.compute import FlatModel
from hydra_node.training.engine.state import TrainState
from hydra_node.training.journal.journal import (
    JournalEntry,
    JournalView,
    SegmentDocument,
    to_segment_entry,
    vectors_per_file,
)
from hydra_node.training.tasks.registry import load_task
from hydra_validator.audit.downloads import Downloads
from hydra_validator.audit.evidence import File
from hydra_validator.audit.replay import Auditor
from hydra_validator.audit.rounds import Facts, Post
from hydra_validator.audit.settlement import Round

SWARM = b"benchmark"
PEERS = 4
ROUNDS = 8
DEFAULT_RATE = digits_spec("none", seed=0).audit_rate


class Job:
    """Trains together in one process; `seconds` is the processor time of the gradients."""

    def __init__(self, spec: TrainingSpec, data: Samples) -> None:
        self.spec, self.data, self.seconds = spec, data, 0.0
        self.keys = {str(peer.peer_id): IdentityKeys(peer) for peer in (Identity.generate() for _ in range(PEERS))}
        self.peers = tuple(self.keys)
        self._state, self._order = TrainState.start(spec, FlatModel(load_task(spec))), Sampler(spec.seed, len(data))
        self._model = compute.FlatModel.of(load_task(spec))
        first = record.genesis(SWARM, self.peers, (1,) * PEERS, 0)
        self._head = record.digest(first)
        self._views = (JournalView(1, record.encode(first), self._proof(first)),)

    def posts(self, ipfs: IpfsClient) -> list[Post]:
        """Train one round, and put what each peer posts of it into the store."""
        first = self._state.step
        steps = [self._step() for _ in range(self.spec.round_steps)]
        posted = []
        for place, peer in enumerate(self.peers):
            entries = [entries[place] for entries in steps]
            bared = tuple(to_segment_entry(entry) for entry in entries)
            last = self._state.step - 1
            count = vectors_per_file(len(entries[0].result))
            files = [entries[at : at + count] for at in range(0, len(entries), count)]
            results = tuple(str(ipfs.add(entry.result for entry in file)) for file in files)
            contributions = tuple(str(ipfs.add(entry.contribution for entry in file)) for file in files)
            document = SegmentDocument(1, "1", peer, first, last, self._views, bared, results, contributions)
            data = msgspec.msgpack.encode(document, order="deterministic")
            index, digest = first // len(steps), hashlib.sha256(data).digest()
            cid, number = str(ipfs.add(data)), first + place
            posted.append(Post(peer, index, range(first, last + 1), digest, cid, number, 1, number))
        return posted

    def _step(self) -> list[JournalEntry]:
        state, share = self._state, self.spec.global_batch // PEERS
        start = state.step * self.spec.global_batch
        ranges: dict[str, record.Ranges] = {
            peer: ((start + n * share, start + (n + 1) * share),) for n, peer in enumerate(self.peers)
        }
        began, parts = time.process_time(), []
        for ((low, high),) in ranges.values():
            batch = self.data.draw(self._order, [(low, high)])
            parts.append(compute.gradient(self._model, state.parameters, batch).vector)
        self.seconds += time.process_time() - began
        digests, before = tuple(map(vectors.vector_digest, parts)), state.digest()
        signatures = tuple(
            self.keys[peer].sign(
                record.commitment_message(SWARM, state.step, peer, 1, ranges[peer], share, digest, before)
            )
            for peer, digest in zip(self.peers, digests, strict=True)
        )
        result = vectors.weighted_mean(parts, (share,) * PEERS, (1.0,) * PEERS)
        made = StepRecord(
            swarm=SWARM, height=state.step + 1, view=1, attempt=0, step=state.step, members=self.peers,
            incarnations=(1,) * PEERS, ranges=ranges, size=len(result), contributors=self.peers,
            samples=(share,) * PEERS, clip_factors=(1.0,) * PEERS, contribution_digests=digests,
            contribution_signatures=signatures, rejected={}, owners=self.peers, state_digest=before,
            previous_digest=self._head, result_digest=vectors.vector_digest(result),
        )  # fmt: skip
        self._head, proof, encoded = record.digest(made), self._proof(made), record.encode(made)
        state.apply(result, state.sampler_state.after(ranges, self.peers, self.spec.global_batch))
        shown, after = vectors.raw(result), state.digest()
        return [JournalEntry(made.step, encoded, proof, vectors.raw(part), shown, before, after) for part in parts]

    def _proof(self, made: Record) -> bytes:
        digest = record.digest(made)
        message = certificate.ballot(SWARM, made.view, made.height, 0, digest)
        votes = {peer: keys.sign(message) for peer, keys in self.keys.items()}
        return certificate.encode(Certificate(digest, made.height, made.view, 0, votes))


async def measure(spec: TrainingSpec, data: Samples) -> list[float]:
    """For each round, the auditor's processor time over the trainers'."""
    job, terms = Job(spec, data), TrainingTerms(1, 1, spec.steps, spec.round_steps, 1, 1)
    ratios: list[float] = []
    async with contextlib.AsyncExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        trainers = await stack.enter_async_context(Host.start(folder / "trainers"))
        auditor = await stack.enter_async_context(Host.start(folder / "auditor", bootstrap=[str(trainers.address)]))
        downloads = Downloads(auditor.ipfs, "audit", vector_format(spec), 1e6, lambda *_: None)
        replay, loop = Auditor(load_task(spec), data, downloads), asyncio.get_running_loop()
        state = structs.Job("", Kind.TRAINING, State.ACTIVE, True, 99, 1, 10**18, 0, 0, 99, 0, 1, 99, 0, 0, 99)
        wallets, view = {peer: f"0x{n:040x}" for n, peer in enumerate(job.peers)}, frozenset(job.peers)
        posts: list[Post] = []
        facts = Facts(1, state, terms, 1, 2, wallets, posts, lambda n: b"%d" % n, SWARM, Ruling(anchor=view), view)

        def fetch(files: Iterable[File]) -> list[File]:
            return asyncio.run_coroutine_threadsafe(downloads.fetch(files), loop).result()

        def settle(previous: SettlementDocument) -> SettlementDocument:
            fetch(File("", 0, cid, 1 << 30) for cid in (previous.carryover, previous.checkpoint) if cid)
            settlement = Round(spec, facts, previous, downloads).audit(fetch, replay)
            _, block = settlement.publish(replay, lambda buffers: str(auditor.ipfs.add(buffers)))
            return msgspec.convert(dag.decode(block), SettlementDocument)

        document = SettlementDocument([])
        for _ in range(spec.steps // spec.round_steps):
            before = job.seconds
            posts += await asyncio.to_thread(job.posts, trainers.ipfs)
            began = time.process_time()
            document = await asyncio.to_thread(settle, document)
            ratios.append((time.process_time() - began) / (job.seconds - before))
        assert sum(document.rewards().values()) == spec.steps * spec.global_batch
    return ratios


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.audit")
    parser.add_argument("--json", type=Path, help="Also write the rows to this file.")
    parser.add_argument("--batch", type=int, default=512, help="Samples of a step.")
    parser.add_argument("--repeats", type=int, default=1)
    options = parser.parse_args(argv)
    compute.single_threaded()
    digits: Any = load_digits()
    rows = []
    for side in (8, 16):
        images = digits.images.repeat(side // 8, axis=1).repeat(side // 8, axis=2)
        spec = digits_spec("digits", seed=1, steps=25 * ROUNDS, round_steps=25, global_batch=options.batch)
        spec = spec.model_copy(update={"shape": (side, side)})
        data = for_spec(spec, images / 16, digits.target)
        found: dict[float, list[float]] = {0.0: [], DEFAULT_RATE: []}
        for _ in range(options.repeats):
            for rate, ratios in found.items():
                # The first round is not counted: torch is slow at first.
                ratios.append(mean(asyncio.run(measure(spec.model_copy(update={"audit_rate": rate}), data))[1:]))
        case = f"digits {side}x{side}, batch {options.batch}"
        rows += [
            result.row(f"{case}, rate {rate:g}", "hydra", "share", "of the training", ratios)
            for rate, ratios in found.items()
        ]
    for row in rows:
        print(f"{row['case']:36} min {row['min']:.1%}  median {row['median']:.1%}  max {row['max']:.1%}")
    result.write(options.json, "audit", rows, ("torch", "numpy"))
    return 0


if __name__ == "__main__":
    raise SystemExit(main())

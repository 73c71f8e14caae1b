"""One process of `benchmarks.training`: the same model, data and loop under each library.

    training.py LIBRARY MEMBERS RANK RENDEZVOUS [CHECKPOINT]

It trains until it is killed, and reports each optimizer step. It is launched by path and imports only the library that
it uses, because torchft and hivemind have an environment of their own.
"""

import contextlib
import itertools
import json
import os
import sys
import time
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
from torch import distributed, nn
from torch.utils.data import DataLoader, TensorDataset

BATCH, MICRO_BATCH = 768, 64
TIMEOUT = timedelta(seconds=60)


def emit(**fields: object) -> None:
    sys.stdout.write(json.dumps(fields) + "\n")
    sys.stdout.flush()


class Script:
    """A convolution-bound network of 0.9M parameters. Each method is a library, and yields after every step."""

    def __init__(self, members: int, rank: int, rendezvous: str, checkpoint: str = "") -> None:
        self.members, self.rank, self.rendezvous, self.checkpoint = members, rank, rendezvous, checkpoint
        torch.set_num_threads(1)
        torch.manual_seed(1)
        layers: list[nn.Module] = []
        for before, after in ((1, 32), (32, 64)):
            layers += [nn.Conv2d(before, after, 3, 1, 1), nn.ReLU(), nn.Conv2d(after, after, 3, 1, 1), nn.MaxPool2d(2)]
        self.model = nn.Sequential(*layers, nn.Flatten(), nn.Linear(3136, 256), nn.ReLU(), nn.Linear(256, 10))
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=1e-4)
        self.data = TensorDataset(torch.rand(4 * BATCH, 1, 28, 28), torch.randint(10, (4 * BATCH,)))
        self.batches = itertools.chain.from_iterable(itertools.repeat(DataLoader(self.data, MICRO_BATCH, shuffle=True)))

    def accumulate(self, model: Any) -> None:
        """Run this member's equal share of a global batch, and synchronize in the last backward pass."""
        count = BATCH // MICRO_BATCH // self.members
        for index, (images, labels) in enumerate(itertools.islice(self.batches, count), 1):
            with contextlib.nullcontext() if index == count or model is self.model else model.no_sync():
                (nn.functional.cross_entropy(model(images), labels) / count).backward()

    def plain(self) -> Iterator[int]:
        while True:
            self.accumulate(self.model)
            self.optimizer.step()
            self.optimizer.zero_grad()
            yield 1

    def ddp(self) -> Iterator[int]:
        """Under torchrun, which restarts all ranks if one fails."""
        store = f"file://{self.rendezvous}-{os.environ['TORCHELASTIC_RESTART_COUNT']}"
        distributed.init_process_group("gloo", store, TIMEOUT, self.members, self.rank)
        if self.checkpoint and Path(self.checkpoint).exists():
            self.load_state(torch.load(self.checkpoint, weights_only=True))
        model = nn.parallel.DistributedDataParallel(self.model)
        while True:
            self.accumulate(model)
            self.optimizer.step()
            self.optimizer.zero_grad()
            if self.checkpoint and self.rank == 0:
                torch.save(self.state(), partial := Path(f"{self.checkpoint}.partial"))
                partial.replace(self.checkpoint)
            yield self.members

    def torchft(self) -> Iterator[int]:
        import torchft
        from torchft.coordination import LighthouseServer

        if self.rank == 0:
            lighthouse = LighthouseServer(bind="[::]:0", min_replicas=2, join_timeout_ms=10_000)
            emit(address=(address := lighthouse.address()))
        store = distributed.TCPStore("localhost", 0, is_master=True, wait_for_workers=False)
        manager = torchft.Manager(
            pg=torchft.ProcessGroupGloo(timeout=TIMEOUT),
            load_state_dict=self.load_state,
            state_dict=self.state,
            min_replica_size=2,
            rank=0,
            world_size=1,
            store_addr="localhost",
            store_port=store.port,
            lighthouse_addr=self.rendezvous or address,
            replica_id=f"rank{self.rank}",
        )
        optimizer = torchft.Optimizer(manager, self.optimizer)
        while True:
            before = manager.current_step()
            optimizer.zero_grad()
            self.accumulate(self.model)
            # Its DistributedDataParallel raises when a peer dies during the all-reduce.
            for work in [manager.allreduce(each.grad) for each in self.model.parameters()]:
                work.wait()
            optimizer.step()
            if manager.current_step() > before:
                yield manager.num_participants()

    def hivemind(self) -> Iterator[int]:
        """Its default intervals suit steps of a minute, so they are shortened."""
        import hivemind

        table = hivemind.DHT(initial_peers=[self.rendezvous] if self.rendezvous else [], start=True)
        emit(address=str(table.get_visible_maddrs()[0]))
        optimizer = hivemind.Optimizer(
            dht=table,
            run_id="bench",
            optimizer=self.optimizer,
            batch_size_per_step=MICRO_BATCH,
            target_batch_size=BATCH,
            matchmaking_time=1.0,
            averaging_timeout=10.0,
            averager_opts={"target_group_size": self.members, "request_timeout": 0.5},
            tracker_opts={"min_refresh_period": 0.1, "default_refresh_period": 0.2, "max_refresh_period": 0.5},
        )
        while True:
            before, (images, labels) = optimizer.local_epoch, next(self.batches)
            nn.functional.cross_entropy(self.model(images), labels).backward()
            members = optimizer.tracker.global_progress.num_peers
            optimizer.step()
            optimizer.zero_grad()
            emit(samples=MICRO_BATCH)
            if optimizer.local_epoch > before:
                yield members

    def hydra(self) -> Iterator[int]:
        from hydra_node import Swarm, SwarmJob

        peers = (self.rendezvous,) if self.rendezvous else ()
        with Swarm.join(SwarmJob("bench", 10**6, BATCH, min_trainers=self.members, bootstrap=peers)) as swarm:
            emit(address=swarm.address)
            for images, labels in swarm.batches(self.data, micro_batch_size=MICRO_BATCH):
                before = swarm.steps
                nn.functional.cross_entropy(self.model(images), labels).backward()
                swarm.step(self.optimizer)
                if swarm.steps > before:
                    yield len(swarm.sampler_state.credited)

    def state(self) -> dict[str, Any]:
        return {"model": self.model.state_dict(), "optimizer": self.optimizer.state_dict()}

    def load_state(self, state: dict[str, Any]) -> None:
        self.model.load_state_dict(state["model"])
        self.optimizer.load_state_dict(state["optimizer"])


def main(library: str, members: str, rank: str, *rest: str) -> None:
    script = Script(int(members), int(os.environ.get("RANK", rank)), *rest)
    for count in getattr(script, library)():
        emit(rank=script.rank, pid=os.getpid(), members=count, time=time.monotonic())


if __name__ == "__main__":
    main(*sys.argv[1:])

"""A training job on a test chain whose trainers compute in this process and post through the production code."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np

from hydra_node import settlements
from hydra_node.campaigns.claims import claim_everything
from hydra_node.chain.bindings.events import JobEnded, RoundSettled
from hydra_node.chain.bindings.structs import JobTerms, TrainingTerms
from hydra_node.chain.contracts import actions
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.enums import Role
from hydra_node.chain.events.base import E, Event
from hydra_node.chain.events.store import EventStore
from hydra_node.datasets import dataset, items
from hydra_node.host import Host
from hydra_node.jobs import registration
from hydra_node.jobs.attestations import Attestations
from hydra_node.jobs.job import Job, load, swarm_id
from hydra_node.jobs.rulings import ArbiterState
from hydra_node.p2p.identity import Identity
from hydra_node.trainer.arbitration import ArbiterRequest, build_typed_data
from hydra_node.trainer.posting import JournalInfo, SegmentPoster
from hydra_node.training.journal.journal import Journal
from tests.support.chain.history import wait_for_event
from tests.support.training.programs import mlp_program, publish
from tests.support.validator.training_round import FIELDS, Swarm
from tests.support.validator.validators import HUNG_SECONDS, HYDRA, World, digits_files, quiet

RATE, FEE, STAKE = HYDRA // 100, 20 * HYDRA, 100 * HYDRA
ADAMW = {"name": "adamw", "lr": 0.01}
SCHEMA = items.Schema("u1", (8, 8), 16.0, 10)


def publish_dataset(host: Host, file: Path) -> str:
    with np.load(file) as arrays:
        found = items.from_arrays(SCHEMA, arrays["X"], arrays["y"])
    payload = host.ipfs.add(items.pack(SCHEMA, found))
    entry = dataset.Entry(
        payload=payload, contributor="0x" + "00" * 20, submission=1, licence_hash=bytes(32), consent_hash=bytes(32),
        accepted=tuple(range(len(found))), scores=(1,) * len(found),
    )  # fmt: skip
    return str(
        dataset.save(host.ipfs, dataset.Manifest(schema=SCHEMA, licence="CC0-1.0", rule="test", entries=(entry,)))
    )


@dataclass
class AuditedJob:
    """A started job. The sponsor and all scripted trainers share `host`."""

    world: World
    host: Host
    sponsor: ChainClient
    job: Job
    clients: dict[str, ChainClient] = field(default_factory=dict)  # by peer

    async def anchor(self, *names: str, **options: Any) -> Swarm:
        """Register trainers, anchor their view and return their swarm."""
        job_id, identities = self.job.job_id, [Identity.generate() for _ in names]
        self.clients = {
            str(each.peer_id): self.world.client(name) for each, name in zip(identities, names, strict=True)
        }

        def register(identity: Identity) -> None:
            client = self.clients[identity.peer_id]
            registration.stake_up_to(client, STAKE)
            registration.bind_peer(client, identity)
            client.training.join(job_id)

        await asyncio.gather(*(asyncio.to_thread(register, identity) for identity in identities))
        clients = sorted(self.clients.values(), key=lambda client: client.address.lower())
        members = tuple(client.address for client in clients)
        view = build_typed_data(self.sponsor, job_id, ArbiterState(), ArbiterRequest("view", members))
        signatures = [client.sign_typed_data(view) for client in clients]
        await asyncio.to_thread(clients[0].arbiter.anchor_view, job_id, members, signatures)
        swarm = swarm_id(self.world.chain.chain_id, self.sponsor.training.address, job_id)
        return await asyncio.to_thread(Swarm, self.job.program, self.job.samples, identities, swarm=swarm, **options)

    async def post(self, swarm: Swarm, peers: Sequence[str] = ()) -> None:
        """Post the unposted steps of some trainers, by default all."""

        async def post(peer: str) -> None:
            with Journal(self.world.folder / peer / "journal") as journal:
                for view in swarm.views[journal.last_view :]:
                    journal.append_view(view)
                for entry in swarm.entries[peer]:
                    journal.append(entry)
                info = JournalInfo.of(self.job.job_id, peer, swarm.job)
                await SegmentPoster(self.host.ipfs, self.clients[peer], journal, info, quiet).finish("")

        await asyncio.gather(*map(post, peers or swarm.peers))

    async def event(self, kind: type[E], /, **values: Any) -> E:
        return await wait_for_event(
            self.sponsor.history, lambda history: history.find(kind, **values), kind.__name__, HUNG_SECONDS
        )

    async def attested(self, peer: str) -> None:
        """Wait until a trainer's latest post is attested."""

        def done(history: EventStore) -> list[Event]:
            return [] if Attestations(history.all()).unattested(self.clients[peer].address, 0) else history.all()

        await asyncio.to_thread(self.sponsor.history.refresh)
        await wait_for_event(self.sponsor.history, done, "an attestation", HUNG_SECONDS)

    async def settled(self, number: int) -> settlements.SettlementDocument:
        """Wait for a round's final result."""
        return await asyncio.to_thread(settlements.read, self.host.ipfs, await self.event(RoundSettled, round=number))

    async def profit(self, name: str) -> int:
        """Claim after the job has ended, and return the change of an account's tokens and stake, in wei."""
        await self.event(JobEnded)
        client = self.world.client(name)
        await claim_everything(client, self.host.ipfs)
        stake = sum(client.stakes.stake_of(role, client.address) for role in Role)
        return client.token.balance_of(client.address) + stake - 10_000 * HYDRA


@contextlib.asynccontextmanager
async def audited_job(
    world: World,
    validators: Mapping[str, Sequence[str]],
    *others: str,
    upload: float | None = None,
    images: int = 120,
    hidden: tuple[int, ...] = (5,),
    classes: int = 10,
    first_gradient: str = "",
    **changes: Any,
) -> AsyncIterator[AuditedJob]:
    """Fund everyone, start `validators` with their options, and open a job whose spec has the given `changes`.

    A `first_gradient` replaces the true one.
    """
    world.fund("sponsor", *validators, *others)
    async with Host.start(world.folder / "host", upload_limit=upload) as host:
        for process in [world.validator(name, str(host.address), *options) for name, options in validators.items()]:
            await process.wait_for("staked")
        data = await asyncio.to_thread(publish_dataset, host, digits_files(world.folder, images)["honest"])
        fields = {**FIELDS, "dataset": data, "optimizer": ADAMW, "micro_batch": 4, **changes}
        program = await asyncio.to_thread(mlp_program, (8, 8), hidden, classes, **fields)
        made = (await asyncio.to_thread(publish, host.ipfs, program)).spec
        made = made.model_copy(update={"first_gradient": first_gradient or made.first_gradient})
        sponsor, cid = world.client("sponsor"), await asyncio.to_thread(host.ipfs.add, made.canonical_bytes())
        offer = JobTerms(made.digest(), str(cid), 400 * HYDRA, FEE, duration=7 * 86_400, window=3600)
        terms = TrainingTerms(RATE, STAKE, made.steps, made.segment_steps, 20, made.min_trainers)
        job_id = await asyncio.to_thread(actions.open_job, sponsor, offer, terms)
        for process in world.validators:
            await process.wait_for("accepted")
        yield AuditedJob(world, host, sponsor, await asyncio.to_thread(load, sponsor, host.ipfs, job_id))

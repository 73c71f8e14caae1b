"""Helpers to open a training job on a test chain, register trainers and post their segments."""

from __future__ import annotations

import hashlib
from pathlib import Path

import msgspec
import numpy as np

from hydra_node.chain.bindings.structs import TrainingTerms
from hydra_node.chain.contracts import actions
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.enums import Kind
from hydra_node.chain.rpc.clock import chain_time
from hydra_node.datasets import dataset, items
from hydra_node.host import Host
from hydra_node.jobs import registration
from hydra_node.p2p.identity import Identity
from hydra_node.training.config.spec import TrainingSpec
from tests.support.validator.training_round import Posted
from tests.support.validator.validators import HYDRA

RATE, FEE, PENALTY = HYDRA // 100, 5 * HYDRA, 60 * HYDRA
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


def open_job(client: ChainClient, host: Host, spec: TrainingSpec) -> int:
    document = spec.canonical_bytes()
    job_id = actions.open_job(
        client,
        Kind.TRAINING,
        spec_hash=spec.digest(),
        spec_cid=str(host.ipfs.add(document)),
        amount=500 * HYDRA,
        exit_time=chain_time(client.rpc) + 7 * 86_400,
    )
    terms = TrainingTerms(
        rate_per_sample=RATE, min_stake=100 * HYDRA, penalty=PENALTY, audit_fee=FEE, steps=spec.steps,
        round_steps=spec.round_steps, post_seconds=5,
    )  # fmt: skip
    client.training.open_training(job_id, terms)
    return job_id


def register_trainer(client: ChainClient, identity: Identity, job_id: int) -> None:
    registration.stake_up_to(client, 120 * HYDRA)
    registration.bind_peer(client, identity)
    registration.join(client, identity, job_id)


def post(client: ChainClient, host: Host, posted: Posted, job_id: int) -> None:
    segment = msgspec.structs.replace(posted.document, job=str(job_id))
    assert str(host.ipfs.add(posted.files.results)) in segment.results
    assert str(host.ipfs.add(posted.files.contributions)) in segment.contributions
    document = msgspec.msgpack.encode(segment, order="deterministic")
    cid = str(host.ipfs.add(document))
    client.training.post_record(job_id, segment.first, segment.last, hashlib.sha256(document).digest(), cid)

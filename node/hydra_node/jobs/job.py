"""Load and verify a training job from the chain and the block store."""

import hashlib
from dataclasses import dataclass

from hydra_node.chain.bindings.structs import TrainingTerms
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.enums import Kind, State
from hydra_node.chain.events.logs import Event
from hydra_node.chain.events.store import EventStore
from hydra_node.datasets import dataset
from hydra_node.errors import HydraError
from hydra_node.storage.ipld.cid import Cid
from hydra_node.storage.kubo.client import IpfsClient
from hydra_node.training.config.spec import MAX_SPEC_BYTES, TrainingSpec, parse_published
from hydra_node.training.data.samples import Samples, for_spec


class InvalidJobError(HydraError):
    """The job does not exist, has no terms, or has a spec that contradicts its terms."""


@dataclass(frozen=True, slots=True)
class Job:
    """A verified job with its training split (`samples`) and validation split."""

    job_id: int
    spec: TrainingSpec
    terms: TrainingTerms
    samples: Samples
    validation: Samples


def load(client: ChainClient, ipfs: IpfsClient, job_id: int) -> Job:
    """Fetch a job's spec and dataset by their on-chain CIDs, verifying every hash. Blocking.

    Both are pinned and served to peers, so the job does not depend on its sponsor staying online.
    Raises InvalidJobError, InvalidSpecError, InvalidSamplesError, and chain or storage errors.
    """
    spec, terms = load_spec(client, ipfs, job_id)
    samples, validation = load_samples(ipfs, spec).split(spec)
    return Job(job_id, spec, terms, samples, validation)


def load_samples(ipfs: IpfsClient, spec: TrainingSpec) -> Samples:
    """Fetch the dataset, check it against the spec and pin it. Blocking; raises InvalidSamplesError, StorageError."""
    cid = Cid.parse(spec.dataset)
    data = dataset.load(ipfs, cid)
    samples = for_spec(spec, data.features, data.labels)
    ipfs.pin(cid)
    return samples


def end_events(history: EventStore, job_id: int) -> list[Event]:
    """Return the events that end training for a job: its settlement or refund."""
    ends = {State.CHALLENGE, State.REFUNDED}
    return [event for event in history.find("StateChanged", jobId=job_id) if event.args["state"] in ends]


def swarm_id(chain_id: int, registry: str, job_id: int) -> bytes:
    """Return the 32-byte swarm ID that domain-separates all of a job's records and signatures."""
    return hashlib.sha256(f"hydra-swarm:{chain_id}:{registry.lower()}:{job_id}".encode()).digest()


def load_spec(client: ChainClient, ipfs: IpfsClient, job_id: int) -> tuple[TrainingSpec, TrainingTerms]:
    """Return a job's spec and terms after checking that they match. Blocking."""
    history = client.history
    history.refresh()
    opened = history.find("JobOpened", "JobEscrow", jobId=job_id)
    if not opened or opened[0].args["kind"] != Kind.TRAINING:
        raise InvalidJobError(f"there is no training job {job_id} on this chain", remedy="see: hydra-node job list")
    terms = client.training.terms(job_id)
    if terms.steps == 0:
        raise InvalidJobError(f"job {job_id} has no terms yet", remedy="wait until its sponsor has opened the training")
    cid = Cid.parse(str(opened[0].args["specCid"]))
    document = ipfs.cat(cid, MAX_SPEC_BYTES)
    ipfs.pin(cid)
    spec = parse_published(document, bytes(opened[0].args["specHash"]))
    if (spec.steps, spec.round_steps) != (terms.steps, terms.round_steps):
        raise InvalidJobError(
            f"job {job_id}: the spec has {spec.steps} steps in rounds of {spec.round_steps}",
            expected=f"the terms on chain: {terms.steps} in rounds of {terms.round_steps}",
        )
    return spec, terms

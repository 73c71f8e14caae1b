"""Open a job from the chain in the test's own process, where production would use a sandbox."""

from hydra_node.chain.contracts.client import ChainClient
from hydra_node.compute.inputs import open_program, open_samples
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.protocol.jobs.job_files import (
    TrainingJob,
    load_spec,
    pin_inputs,
)


def load(client: ChainClient, ipfs: IpfsClient, job_id: int, *, tag: str = "") -> TrainingJob:
    """Fetch a job's spec, program and dataset by their CIDs, verifying every hash. Blocking.

    All are pinned and served to peers, so the job does not depend on its sponsor staying online. See `pin_inputs`
    for `tag`.

    Raises HydraError, InvalidSpecError, InvalidSamplesError, and chain or storage errors.
    """
    spec, terms = load_spec(client, ipfs, job_id, tag=tag)
    program = open_program(ipfs, spec)
    samples = open_samples(ipfs, program)
    pin_inputs(ipfs, spec, tag)
    return TrainingJob(job_id, spec, program, terms, *samples.split(spec))

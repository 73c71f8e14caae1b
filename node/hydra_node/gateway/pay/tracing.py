"""Find the browser whose false result made a step false.

The ledger has the digest of each unchecked result, and of the inputs from which it should follow. An accusation's file
has the state before the step. So the gateway computes its contribution again, this time alone, and compares.

A result is compared only with a computation on the very same inputs. No file can therefore frame a browser.
"""

from collections.abc import Iterable

import msgspec
from blake3 import blake3

from hydra_node.allreduce.tensor.vectors import raw
from hydra_node.compute.data.sampler import InvalidPositionError, Sampler
from hydra_node.compute.data.samples import InvalidSamplesError, Samples
from hydra_node.compute.engine.layout import MicroBatch
from hydra_node.compute.engine.model import Model
from hydra_node.compute.engine.workload import WorkerOptions
from hydra_node.compute.optim.optimizers import Vector
from hydra_node.datasets.errors import INVALID_DATA
from hydra_node.gateway.pay.ledger import BrowserLedger, UncheckedResult
from hydra_node.gateway.protocol import result_digest
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.protocol.jobs.job_files import StoredJob
from hydra_node.protocol.jobs.segments import InvalidEvidenceError, InvalidStepError, read_evidence
from hydra_node.runner.accusations import evidence_limit, parse_evidence
from hydra_node.runner.replay import sampler_after
from hydra_node.runner.sandbox import JobSandbox

EXTRA_SECONDS = 86_400.0
"""CPU seconds that tracing may take beyond a trainer's limit for a micro-batch.

Without them, a lie about a sample that is slower than counted could not be traced.


Only a conviction is traced, so validators have already finished the same computation.
"""


def parameters_digest(parameters: Vector) -> bytes:
    """Return the part of `inputs_digest` that all micro-batches of a gradient share."""
    return blake3(raw(parameters)).digest()


def inputs_digest(parameters: bytes, batch: MicroBatch) -> bytes:
    """Return a digest of all that a result depends on, given the `parameters_digest`."""
    tensors = {name: tensor.tobytes() for name, tensor in batch.inputs.items()}
    return blake3(msgspec.msgpack.encode((parameters, batch.bucket, tensors), order="deterministic")).digest()


def find_liars(model: Model, samples: Samples, results: Iterable[UncheckedResult]) -> set[str]:
    """Recompute a contribution, and return the keys that signed another result for one of its micro-batches.

    Args:
        model: Holds the parameters before the step.
        samples: The gateway's local batch.
        results: What browsers have signed in that step.
    """
    parameters = parameters_digest(model.parameters)
    true_digests = {
        inputs_digest(parameters, batch): result_digest(model.micro_gradient(batch))
        for batch in model.program.micro_batches(samples)
    }
    return {each.signer for each in results if true_digests.get(each.inputs, each.digest) != each.digest}


def trace(ipfs: IpfsClient, ledger: BrowserLedger, job: StoredJob, peer: str, cid: str) -> set[str]:
    """Return the keys that lied to the gateway `peer` in the step that the file `cid` accuses. Blocking.

    Raises:
        HydraError: The file is unavailable, or this machine cannot run the job at present.
    """
    try:
        evidence = read_evidence(ipfs, cid, evidence_limit(job.spec))
        with JobSandbox(extra_seconds=EXTRA_SECONDS) as sandbox:
            model, samples = sandbox.open(ipfs, job.spec, WorkerOptions())
            charge, state = parse_evidence(evidence, model)
            record = charge.step.record
            sampler_after(job.spec, state, record)  # bounds the work
            results = ledger.unchecked(job.job_id, record.step)
            if not results or peer not in record.ranges:
                return set()
            model.load(state.parameters)
            batch = samples.draw(Sampler(job.spec.seed, len(samples)), record.ranges[peer])
            return find_liars(model, batch, results)
    except (InvalidEvidenceError, InvalidStepError, InvalidPositionError, InvalidSamplesError, *INVALID_DATA):
        return set()  # validators dismiss such an accusation too

"""Find the browser whose false gradient has got the gateway convicted of a false training step.

The ledger has the digest of each result that was not checked, and of the inputs from which it should follow. The
evidence of the accusation has the model's state before the step. So the gateway computes its gradient again, this time
alone, and compares the digests.

A result is compared only with a computation on the very same inputs. Forged evidence therefore cannot frame a browser.
"""

from collections.abc import Iterable

import msgspec
from blake3 import blake3

from hydra_node.allreduce.tensor.vectors import raw
from hydra_node.compute.data.sampler import InvalidPositionError, Sampler
from hydra_node.compute.data.samples import InvalidSamplesError, Samples
from hydra_node.compute.engine.manifest import MicroBatch
from hydra_node.compute.engine.model import Model
from hydra_node.compute.engine.workload import WorkerOptions
from hydra_node.compute.optim.optimizers import Vector
from hydra_node.datasets.errors import INVALID_DATA
from hydra_node.gateway.pay.ledger import BrowserLedger, UncheckedResult
from hydra_node.gateway.protocol import result_digest
from hydra_node.ipfs.blocks import Blocks
from hydra_node.protocol.jobs.job_files import StoredJob
from hydra_node.protocol.jobs.segments import InvalidEvidenceError, InvalidStepError, read_evidence
from hydra_node.runner.accusations import max_evidence_bytes, parse_evidence
from hydra_node.runner.replay import sampler_after
from hydra_node.runner.sandbox import JobSandbox

EXTRA_SECONDS = 86_400.0
"""The additional CPU seconds that the sandbox allows when the gateway recomputes a false step to find the culprit.

Under a trainer's usual time limit, a sample that is slower than estimated would abort the search. The extra time is
safe to grant, because validators have already finished the same computation in order to convict the gateway.
"""


def parameters_digest(parameters: Vector) -> bytes:
    """Return the BLAKE3 hash of a model's trainable weights, which is an argument of `inputs_digest`."""
    return blake3(raw(parameters)).digest()


def inputs_digest(parameters: bytes, batch: MicroBatch) -> bytes:
    """Return a hash of all that a micro-batch's gradient depends on: the `parameters_digest`, and its tensors."""
    tensors = {name: tensor.tobytes() for name, tensor in batch.inputs.items()}
    return blake3(msgspec.msgpack.encode((parameters, batch.bucket, tensors), order="deterministic")).digest()


def find_liars(model: Model, samples: Samples, results: Iterable[UncheckedResult]) -> set[str]:
    """Recompute the gateway's micro-batches of one step, and return the browsers that have signed a different result.

    Args:
        model: Holds the weights before the step.
        samples: The gateway's samples in that step.
        results: What browsers have signed for that step.
    """
    parameters = parameters_digest(model.parameters)
    true_digests = {
        inputs_digest(parameters, batch): result_digest(model.micro_gradient(batch))
        for batch in model.program.micro_batches(samples)
    }
    # A result for other inputs, as from an earlier attempt at the step, proves nothing and counts as correct.
    return {each.signer for each in results if true_digests.get(each.inputs, each.digest) != each.digest}


def trace(ipfs: Blocks, ledger: BrowserLedger, job: StoredJob, peer: str, cid: str) -> set[str]:
    """Recompute the step for which the gateway was accused, and return the browsers that gave it a false result.

    Blocking.

    Args:
        ipfs: Fetches the evidence and the job's files.
        ledger: Has the results that browsers have signed.
        job: The job.
        peer: The gateway's peer ID.
        cid: The CID of the accusation's evidence. If that evidence is invalid, no browser is named.

    Raises:
        HydraError: The evidence is unavailable, or this machine cannot run the job at present.
    """
    try:
        evidence = read_evidence(ipfs, cid, max_evidence_bytes(job.spec))
        with JobSandbox(extra_seconds=EXTRA_SECONDS) as sandbox:
            model, samples = sandbox.open(ipfs, job.spec, WorkerOptions(device="cpu"))  # its result blames somebody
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

"""Plans and programs in a given block store, without a session."""

from harness.specs import UNKNOWN_DIGEST
from hydra_node.compute.spec import TrainingSpec
from hydra_node.ipfs.blocks import Blocks
from hydra_node.jobs.inputs import JobInputs
from hydra_node.jobs.planning.plan import DEFAULT_AUDIT_RATE, JobPlan, plan
from hydra_node.jobs.request import JobRequest
from hydra_node.models.compiler import compile_draft
from hydra_node.models.draft import Draft
from hydra_node.models.gradient_check import GradientCheck
from hydra_node.models.options import TrainingOptions
from hydra_node.system.sandbox.scratch import temporary_folder


def plan_request(ipfs: Blocks, **fields) -> JobPlan:
    """Plan the request with these fields. Its data is a path, a CID or the arrays of a module."""
    request = JobRequest(**fields)
    sources = {} if request.loss else {fields["data"]: fields["data"]}
    return plan(request, JobInputs(sources, []), ipfs, lambda _: None)


def store_and_check(ipfs: Blocks, draft: Draft, options: TrainingOptions) -> tuple[TrainingSpec, GradientCheck]:
    """Compile and store a draft. Unlike a plan, this measures nothing, and leaves the first gradient unknown."""
    with temporary_folder() as folder:
        program, check, _ = compile_draft(ipfs, draft, options, folder, lambda _: None)
        cid = ipfs.add(folder)
    parts = {"program": str(cid), "first_gradient": UNKNOWN_DIGEST, "audit_rate": DEFAULT_AUDIT_RATE}
    return TrainingSpec.make(**program.spec.to_dict(), **parts, provenance=draft.provenance), check


def store_program(ipfs: Blocks, draft: Draft, options: TrainingOptions) -> TrainingSpec:
    """Return only the spec of `store_and_check`."""
    return store_and_check(ipfs, draft, options)[0]

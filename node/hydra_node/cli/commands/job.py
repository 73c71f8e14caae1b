"""`hydra-node job`: create and manage training jobs."""

import asyncio
from pathlib import Path
from typing import Annotated, Any

import typer

from hydra_node.chain.bindings.events import Accused, RoundSettled, TrainerJoined
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.enums import Kind
from hydra_node.cli.console import session
from hydra_node.cli.console.account_options import ChainOptions, SignerOptions
from hydra_node.cli.console.following import cancel_job, fetch_spec, resume
from hydra_node.cli.console.jobs import FETCH_TIMEOUT, UNAVAILABLE, NumberArgument, escrow_fields, require_job
from hydra_node.cli.console.node_options import GuestOptions, NodeOptions, SwarmOptions
from hydra_node.cli.console.options import InvalidOptionError
from hydra_node.cli.console.output import InteractiveOutput, Output, waiting_for
from hydra_node.cli.console.settings import home
from hydra_node.compute.spec import TrainingSpec, describe_model, job_title
from hydra_node.errors import HydraError
from hydra_node.ipfs.disk import atomic_create
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.protocol import settlements
from hydra_node.protocol.jobs.accusation_outcome import outcome_of
from hydra_node.protocol.jobs.head import head_of
from hydra_node.roles.sponsor import evaluations


def wait(number: NumberArgument, node: NodeOptions, output: Output) -> None:
    """Follow a job until it is settled, and store its model on this node.

    Example: hydra-node job wait 2
    """
    client = node.client()
    require_job(client, number, Kind.TRAINING)
    session.run(resume(node, client, output, number))


def cancel(number: NumberArgument, signer: SignerOptions, output: InteractiveOutput) -> None:
    """Cancel your job. It ends at once if training has not begun, and otherwise after a paid notice period.

    Also ends and refunds an overdue job, which validators normally do.

    Example: hydra-node job cancel 2
    """
    cancel_job(signer.client(), number, Kind.TRAINING, output)


def leave(number: NumberArgument, signer: SignerOptions, output: InteractiveOutput) -> None:
    """Leave a job as a trainer. Before training begins, this frees your stake.

    Example: hydra-node job leave 2
    """
    client = signer.client()
    require_job(client, number, Kind.TRAINING)
    output.confirm(f"Leave job {number}? If training has begun, you cannot rejoin.")
    client.training.leave(number)
    allocated = client.training.trainer(number, client.address).allocation
    when = "once the job has ended" if allocated else "now"
    output.event("left", f"left job {number}; you can unstake {when}", job=number, allocated_wei=allocated)


def show(number: NumberArgument, chain: ChainOptions, swarm: SwarmOptions, output: Output) -> None:
    """Show a job's model, dataset, escrow, terms, progress and trainers.

    Example: hydra-node job show 2
    """
    client = chain.reader()
    fields: dict[str, Any] = {"title": None, **escrow_fields(client, number, Kind.TRAINING)}
    terms = client.training.terms(number)
    joined = dict.fromkeys(event.trainer for event in client.history.find(TrainerJoined, job_id=number))
    head = head_of(client.history, number)
    accusations = client.history.find(Accused, job_id=number)
    fields |= {
        "rate_per_sample_wei": terms.rate_per_sample,
        "min_stake_wei": terms.stake,
        "steps": terms.steps,
        "certified_steps": head.step,
        "certified_state": head.state.hex() or None,
        "attempt": head.attempt,
        "roster": list(head.roster),
        "expelled": sorted(head.expelled),
        "accusations": [f"{each.number} {outcome_of(client.history, each)}" for each in accusations],
        "settled_rounds": len(client.history.find(RoundSettled, job_id=number)),
        "trainers": [account for account in joined if any(client.training.trainer(number, account).peer_key)],
    }

    async def fetch() -> tuple[TrainingSpec | None, list[dict[str, object]]]:
        async with swarm.ephemeral_host(client) as host:
            spec = await fetch_spec(client, host.ipfs, number)
            return spec, await asyncio.to_thread(_pay, client, host.ipfs, number, fields["trainers"])

    spec, pay = session.run(fetch())
    fields |= _spec_fields(spec) if spec else {"spec": UNAVAILABLE}
    if output.as_json:
        output.event("job", **fields, pay=pay)
        return
    if spec:  # people count optimizer steps, whereas the chain counts one step per all-reduce
        for name in ("steps", "certified_steps"):
            fields[name] *= spec.inner_steps
        fields["global_batch"] //= spec.inner_steps
    output.details("job", fields, client.currency)
    for each in pay:
        output.note(f"{each['account']}: {each['explanation']}")


def _spec_fields(spec: TrainingSpec) -> dict[str, Any]:
    return {
        "title": job_title(spec),
        "dataset": spec.provenance.dataset or spec.dataset,
        "model": describe_model(spec),
        "optimizer": spec.optimizer.name,
        "local_steps": spec.inner_steps,
        **{name: getattr(spec, name) for name in ("global_batch", "min_trainers", "audit_rate", "codec")},
    }


def _pay(client: ChainClient, ipfs: IpfsClient, number: int, trainers: list[str]) -> list[dict[str, object]]:
    """Return each trainer's pay in the latest settlement."""
    rounds = settlements.settled_rounds(client.history, number)
    if not rounds:
        return []
    try:
        document = settlements.read(ipfs, rounds[-1], FETCH_TIMEOUT)
    except HydraError as error:
        return [{"account": account.lower(), "explanation": str(error)} for account in trainers]
    return [each.summary() | {"explanation": each.explain()} for each in document.trainers]


def export(
    number: NumberArgument,
    out: Annotated[Path, typer.Option(help="Folder to create, or a .safetensors file for the weights alone.")],
    chain: ChainOptions,
    node: GuestOptions,
    output: Output,
) -> None:
    """Save a job's trained model with its metrics and a model card.

    A fine-tuned model loads with transformers' from_pretrained; LoRA adapters are merged. Files come from the wallet's
    node if it has them, and otherwise from peers. The node then keeps the model. Validators keep it for 30 days.

    Example: hydra-node job export 2 --out my-model/
    """
    from hydra_node.roles.sponsor.export import describe_metrics, find_model, write_file, write_folder

    if not out.absolute().parent.is_dir():
        raise InvalidOptionError(f"directory {out.parent} does not exist", remedy="create it, or change --out")
    client = chain.reader()
    require_job(client, number, Kind.TRAINING)

    async def main() -> None:
        write = write_file if out.suffix == ".safetensors" else write_folder
        with atomic_create(out) as temporary, waiting_for("the model's download and evaluation"):
            async with node.guest(client) as host:
                trained = await find_model(client, host.ipfs, number)
                what = f"job {number}'s dataset, which the metrics need,"
                with settlements.fetching_result(client.history, number, what, ", or use --out FILE.safetensors"):
                    metrics = await asyncio.to_thread(write, host.ipfs, trained, temporary)
        if metrics:
            evaluations.save(home(), str(trained.checkpoint), metrics)
        lines = [f"{out}: the model of job {number}, {trained.checkpoint}"]
        lines += [f"{stage} training: {describe_metrics(each)}" for stage, each in metrics.items()]
        fields = {"job": number, "cid": str(trained.checkpoint), "file": str(out), "metrics": metrics}
        output.event("model", "\n".join(lines), **fields)

    session.run(main())

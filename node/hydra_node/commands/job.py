"""`hydra-node job`: open a training job and see how it goes."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from hydra_node.console.options import (
    BootstrapOption,
    DataDirOption,
    DeploymentOption,
    JsonOption,
    KeystoreOption,
    ListenOption,
    PasswordFileOption,
    RpcOption,
    UploadLimitOption,
    WalletOption,
    YesOption,
    refuse_beside,
)
from hydra_node.console.output import Output

if TYPE_CHECKING:
    from hydra_node.campaigns.sponsor import Sponsor
    from hydra_node.chain.contracts.client import ChainClient
    from hydra_node.console.node_options import NodeOptions
    from hydra_node.training.config.spec import TrainingSpec
    from hydra_node.training.data.samples import Samples

app = typer.Typer(no_args_is_help=True, help="Open training jobs, see them, and take back what they did not spend.")

NumberArgument = Annotated[int, typer.Argument(min=1, help="Number of the job.")]
_BUILT_IN = ("dataset", "steps", "batch", "round_steps", "seed", "audit_rate", "min_trainers")
"""What describes the built-in job; a file says it all itself."""
SettledTimeout = Annotated[float, typer.Option("--timeout", min=1, help="Seconds to wait for the settlement.")]


@app.command()
def create(
    context: typer.Context,
    spec: Annotated[
        Path | None, typer.Option("--spec", help="The job as a JSON file; see docs/reference/training.md. Or give --dataset.")
    ] = None,
    dataset: Annotated[str, typer.Option("--dataset", help="CID of a dataset of digits, for the built-in job.")] = "",
    reward: Annotated[str, typer.Option("--reward", help="What the job may pay in all.")] = "2000 HYDRA",
    rate: Annotated[str, typer.Option("--rate", help="Pay of one verified sample.")] = "0.015 HYDRA",
    steps: Annotated[int, typer.Option("--steps", min=1, help="Steps of the built-in job.")] = 300,
    batch: Annotated[int, typer.Option("--batch", min=1, help="Samples of one step of the built-in job.")] = 128,
    round_steps: Annotated[int, typer.Option("--round-steps", min=1, help="Steps of one settlement round.")] = 50,
    seed: Annotated[int, typer.Option("--seed", min=0, help="Seed of the built-in job.")] = 1,
    audit_rate: Annotated[float, typer.Option("--audit-rate", min=0, max=1, help="Share that is audited.")] = 0.02,
    min_trainers: Annotated[int, typer.Option("--min-trainers", min=1, help="Trainers that begin together.")] = 2,
    min_stake: Annotated[str, typer.Option("--min-stake", help="Stake that a trainer needs.")] = "100 HYDRA",
    penalty: Annotated[str, typer.Option("--penalty", help="Stake that a cheat loses.")] = "100 HYDRA",
    audit_fee: Annotated[str, typer.Option("--audit-fee", help="Fee of each auditor a round.")] = "5 HYDRA",
    post_seconds: Annotated[
        int, typer.Option("--post-seconds", min=1, help="How long a round waits for late step records.")
    ] = 60,
    timeout: SettledTimeout = 86_400,
    wait: Annotated[bool, typer.Option("--wait/--no-wait", help="Serve the dataset until the job is settled.")] = True,
    wallet: WalletOption = "me",
    rpc: RpcOption = "",
    deployment: DeploymentOption = None,
    keystore: KeystoreOption = None,
    password_file: PasswordFileOption = None,
    data_dir: DataDirOption = None,
    bootstrap: BootstrapOption = [],
    listen: ListenOption = "",
    upload_limit: UploadLimitOption = None,
    yes: YesOption = False,
    as_json: JsonOption = False,
) -> None:
    """Escrow a reward and open a training job; once it is settled, get back the unspent rest.

    Example: hydra-node job create --dataset bafy... --reward "2000 HYDRA"
    """
    from hydra_node.campaigns.sponsor import Sponsor
    from hydra_node.campaigns.terms import check_training
    from hydra_node.chain.amounts import counted, format_hydra
    from hydra_node.chain.bindings.structs import TrainingTerms
    from hydra_node.chain.enums import Role
    from hydra_node.console import pixel_scale, session
    from hydra_node.console.confirm import confirm
    from hydra_node.console.node_options import NodeOptions
    from hydra_node.console.options import InvalidOptionError, positive_amount, require_tokens
    from hydra_node.storage.ipld.cid import Cid
    from hydra_node.training.config import deterrence
    from hydra_node.training.config.presets import digits_spec
    from hydra_node.training.config.spec import parse_draft

    options = NodeOptions(
        wallet, rpc, deployment, keystore, password_file, data_dir, tuple(bootstrap), listen, upload_limit
    )
    if spec is not None:
        refuse_beside(context, "--spec", *_BUILT_IN)
        try:
            job_spec = parse_draft(spec.read_bytes(), lambda cid: session.run(_size(options, cid)))
        except OSError as error:
            raise InvalidOptionError(f"{spec} cannot be read ({error.strerror})", remedy="check the path") from None
    elif dataset:
        job_spec = digits_spec(
            dataset,
            seed=seed,
            steps=steps,
            global_batch=batch,
            round_steps=round_steps,
            audit_rate=audit_rate,
            scale=1.0,
            min_trainers=min_trainers,
        )
    else:
        raise InvalidOptionError("no job is described", remedy="give --spec FILE or --dataset CID")
    wei = positive_amount(reward)
    terms = TrainingTerms(
        rate_per_sample=positive_amount(rate),
        min_stake=positive_amount(min_stake),
        penalty=positive_amount(penalty),
        audit_fee=positive_amount(audit_fee),
        steps=job_spec.steps,
        round_steps=job_spec.round_steps,
        post_seconds=post_seconds,
    )
    client = options.client()
    # The sponsor checks again before it pays; here so that nobody says yes to what is then refused.
    check_training(client, terms, wei, job_spec.steps * job_spec.global_batch)
    deterrence.check(terms.rate_per_sample, job_spec.global_batch, terms.penalty, job_spec.audit_rate)
    Cid.parse(job_spec.dataset)
    require_tokens(client, wei)
    output = Output(as_json)
    if wrong := pixel_scale.misfit(session.run(_samples(options, client, job_spec)).features):
        text = f'{wrong}: describe the job in a file whose "scale" brings them there, see docs/reference/training.md'
        output.event("unusual_scale", text, scale=job_spec.scale)
    if not client.stakes.operators(Role.VALIDATOR):
        text = (
            "this chain has no validators yet: the job can be trained, but it is settled only once some have checked it"
        )
        output.event("no_validators", text)
    confirm(f"Escrow {format_hydra(wei)} for {counted(job_spec.steps, 'step')}?", yes=yes, as_json=as_json)

    async def main() -> None:
        async with options.host(client) as host:
            sponsor = Sponsor(host, client, output.reporter())
            number = await sponsor.open_job(
                job_spec.canonical_bytes(), job_spec.digest(), wei, terms, job_spec.global_batch
            )
            if wait:
                await _finish(sponsor, output, number, wallet, timeout)
            else:
                output.event("not_serving", _UNSERVED.format(number, wallet), job=number)

    session.run(main())


async def _size(options: NodeOptions, dataset: str) -> int:
    """How many samples a dataset has, by its manifest."""
    from hydra_node.console.progress import waiting_for
    from hydra_node.datasets.dataset import load_manifest
    from hydra_node.storage.ipld.cid import Cid

    async with options.host(options.client()) as host:
        with waiting_for("somebody who has the dataset"):
            manifest = await asyncio.to_thread(load_manifest, host.ipfs, Cid.parse(dataset))
    return sum(len(entry.accepted) for entry in manifest.entries)


async def _samples(options: NodeOptions, client: ChainClient, spec: TrainingSpec) -> Samples:
    """Fetched, checked and pinned: nothing is paid for a job that nobody could begin."""
    from hydra_node.console.progress import waiting_for
    from hydra_node.jobs.job import load_samples

    async with options.host(client) as host:
        with waiting_for("somebody who has the dataset"):
            return await asyncio.to_thread(load_samples, host.ipfs, spec)


_UNSERVED = (
    "nobody can fetch the job while this node is down; serve it until it is settled with: "
    "hydra-node job wait {} --wallet {}"
)


async def _finish(sponsor: Sponsor, output: Output, number: int, wallet: str, timeout: float) -> None:
    text = f"keep this running until it is settled; how it goes, says: hydra-node job show {number}"
    output.event("keep_running", text, job=number)
    with output.if_interrupted(f"go on with: hydra-node job wait {number} --wallet {wallet}", job=number):
        await sponsor.settled(number, timeout)
        await sponsor.refund(number)


@app.command()
def wait(
    number: NumberArgument,
    timeout: SettledTimeout = 86_400,
    wallet: WalletOption = "me",
    rpc: RpcOption = "",
    deployment: DeploymentOption = None,
    keystore: KeystoreOption = None,
    password_file: PasswordFileOption = None,
    data_dir: DataDirOption = None,
    bootstrap: BootstrapOption = [],
    listen: ListenOption = "",
    upload_limit: UploadLimitOption = None,
    as_json: JsonOption = False,
) -> None:
    """Go on with a job of yours: serve its dataset until it is settled, take back the rest.

    Example: hydra-node job wait 2
    """
    from hydra_node.campaigns.sponsor import Sponsor
    from hydra_node.chain.enums import Kind
    from hydra_node.console import session
    from hydra_node.console.jobs import require_job
    from hydra_node.console.node_options import NodeOptions

    options = NodeOptions(
        wallet, rpc, deployment, keystore, password_file, data_dir, tuple(bootstrap), listen, upload_limit
    )
    client = options.client()
    require_job(client, number, Kind.TRAINING)
    output = Output(as_json)

    async def main() -> None:
        async with options.host(client) as host:
            await _finish(Sponsor(host, client, output.reporter()), output, number, wallet, timeout)

    session.run(main())


@app.command()
def refund(
    number: NumberArgument,
    wallet: WalletOption = "me",
    rpc: RpcOption = "",
    deployment: DeploymentOption = None,
    keystore: KeystoreOption = None,
    password_file: PasswordFileOption = None,
    as_json: JsonOption = False,
) -> None:
    """Take back what a job of yours did not spend, once it is over.

    Example: hydra-node job refund 2
    """
    from hydra_node.chain.enums import Kind
    from hydra_node.console import session
    from hydra_node.console.jobs import refund_job

    client = session.chain(rpc, deployment, keystore=keystore, wallet=wallet, password_file=password_file)
    refund_job(client, number, Kind.TRAINING, as_json)


@app.command("list")
def list_training(rpc: RpcOption = "", deployment: DeploymentOption = None, as_json: JsonOption = False) -> None:
    """List the training jobs on this chain.

    Example: hydra-node job list
    """
    from hydra_node.chain.enums import Kind
    from hydra_node.console import session
    from hydra_node.console.jobs import MONEY, jobs_of

    found = jobs_of(session.chain(rpc, deployment), Kind.TRAINING)
    rows = [(number, *row) for number, row in found.items()]
    Output(as_json).table("jobs", ("job", *MONEY), rows, "no jobs yet; open one: hydra-node job create --help")


@app.command()
def show(
    number: NumberArgument,
    rpc: RpcOption = "",
    deployment: DeploymentOption = None,
    bootstrap: BootstrapOption = [],
    as_json: JsonOption = False,
) -> None:
    """Show one training job: its model and dataset, its money, its terms, its trainers.

    Example: hydra-node job show 2
    """
    from hydra_node.chain.enums import Kind
    from hydra_node.console import session
    from hydra_node.console.jobs import VISIT_SECONDS, require_job, visiting_host
    from hydra_node.errors import HydraError
    from hydra_node.jobs.job import load_spec

    client = session.chain(rpc, deployment)
    facts = require_job(client, number, Kind.TRAINING)
    terms = client.training.terms(number)
    known = {
        "rate_per_sample_wei": terms.rate_per_sample,
        "min_stake_wei": terms.min_stake,
        "penalty_wei": terms.penalty,
        "audit_fee_wei": terms.audit_fee,
        "steps": terms.steps,
        "round_steps": terms.round_steps,
    }
    # They come in the transaction after the one that opens the escrow.
    facts |= known if terms.steps else dict.fromkeys(known)
    facts |= {
        "settled_rounds": client.training.settled_rounds(number),
        "trainers": list(client.training.trainers(number)),
    }

    async def main() -> None:
        async with visiting_host(bootstrap, client) as host:
            try:
                async with asyncio.timeout(VISIT_SECONDS):
                    spec, _terms = await asyncio.to_thread(load_spec, client, host.ipfs, number)
            except (HydraError, TimeoutError):
                facts["spec"] = "nobody serves it now"
            else:
                facts.update(
                    dataset=spec.dataset,
                    model=spec.model.family,
                    optimizer=spec.optimizer.name,
                    global_batch=spec.global_batch,
                    min_trainers=spec.min_trainers,
                    audit_rate=spec.audit_rate,
                )
        Output(as_json).facts("job", facts)

    session.run(main())


@app.command()
def export(
    number: NumberArgument,
    out: Annotated[Path, typer.Option("--out", help="File for the model, in the safetensors format.")],
    rpc: RpcOption = "",
    deployment: DeploymentOption = None,
    bootstrap: BootstrapOption = [],
    as_json: JsonOption = False,
) -> None:
    """Save the model that a job has trained, under torch's names of its parameters.

    Example: hydra-node job export 2 --out model.safetensors
    """
    from hydra_node.chain.enums import Kind
    from hydra_node.chain.files import write_private
    from hydra_node.console import session
    from hydra_node.console.jobs import require_job, visiting_host
    from hydra_node.console.options import InvalidOptionError
    from hydra_node.console.progress import waiting_for
    from hydra_node.jobs.final_checkpoint import final_checkpoint
    from hydra_node.storage.disk import appearing

    if not out.absolute().parent.is_dir():
        raise InvalidOptionError(f"there is no folder {out.parent}", remedy="make it, or choose another")
    client = session.chain(rpc, deployment)
    require_job(client, number, Kind.TRAINING)

    async def main() -> None:
        with appearing(out) as fresh:
            async with visiting_host(bootstrap, client) as host:
                with waiting_for("somebody who has the model"):
                    cid, data = await final_checkpoint(client, host.ipfs, number)
            write_private(fresh, data)
        text = f"{out}: {len(data)} bytes, {cid}"
        Output(as_json).event("model", text, job=number, cid=str(cid), bytes=len(data), file=str(out))

    session.run(main())

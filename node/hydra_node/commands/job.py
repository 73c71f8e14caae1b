"""`hydra-node job`: create and manage training jobs."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from hydra_node.chain.amounts import format_hydra, pluralize
from hydra_node.console import session
from hydra_node.console.confirm import confirm
from hydra_node.console.jobs import (
    ESCROW_COLUMNS,
    FETCH_TIMEOUT,
    UNAVAILABLE,
    ephemeral_host,
    list_jobs,
    refund_job,
    require_job,
)
from hydra_node.console.node_options import NodeOptions
from hydra_node.console.options import (
    BootstrapOption,
    DataDirOption,
    DeploymentOption,
    InvalidOptionError,
    JsonOption,
    KeystoreOption,
    ListenOption,
    PasswordFileOption,
    RpcOption,
    UploadLimitOption,
    WalletOption,
    YesOption,
    positive_amount,
    reject_conflicts,
    require_tokens,
)
from hydra_node.console.output import Output
from hydra_node.console.progress import waiting_for
from hydra_node.errors import HydraError

if TYPE_CHECKING:
    from hydra_node.campaigns.sponsor import Sponsor
    from hydra_node.chain.contracts.client import ChainClient
    from hydra_node.training.config.spec import TrainingSpec
    from hydra_node.training.data.samples import Samples

app = typer.Typer(no_args_is_help=True, help="Create and manage training jobs.")

NumberArgument = Annotated[int, typer.Argument(min=1, help="Job ID.")]
_PRESET_OPTIONS = ("dataset", "steps", "batch", "round_steps", "seed", "audit_rate", "min_trainers")
"""Options of the built-in preset, which conflict with --spec."""
SettledTimeout = Annotated[float, typer.Option("--timeout", min=1, help="Seconds to wait for settlement.")]


@app.command()
def create(
    context: typer.Context,
    spec: Annotated[Path | None, typer.Option("--spec", help="JSON job spec; see docs/reference/training.md.")] = None,
    dataset: Annotated[str, typer.Option("--dataset", help="CID of a digits dataset (preset only).")] = "",
    reward: Annotated[str, typer.Option("--reward", help="Total reward to escrow.")] = "2000 HYDRA",
    rate: Annotated[str, typer.Option("--rate", help="Reward per verified sample.")] = "0.015 HYDRA",
    steps: Annotated[int, typer.Option("--steps", min=1, help="Number of training steps (preset only).")] = 300,
    batch: Annotated[int, typer.Option("--batch", min=1, help="Global batch size (preset only).")] = 128,
    round_steps: Annotated[
        int, typer.Option("--round-steps", min=1, help="Steps per on-chain post (preset only).")
    ] = 50,
    seed: Annotated[int, typer.Option("--seed", min=0, help="Random seed (preset only).")] = 1,
    audit_rate: Annotated[
        float, typer.Option("--audit-rate", min=0, max=1, help="Fraction of contributions to audit (preset only).")
    ] = 0.02,
    min_trainers: Annotated[
        int, typer.Option("--min-trainers", min=1, help="Number of trainers required to start (preset only).")
    ] = 2,
    min_stake: Annotated[str, typer.Option("--min-stake", help="Minimum stake per trainer.")] = "100 HYDRA",
    penalty: Annotated[str, typer.Option("--penalty", help="Stake slashed for failing an audit.")] = "100 HYDRA",
    audit_fee: Annotated[str, typer.Option("--audit-fee", help="Fee per auditor per round.")] = "5 HYDRA",
    post_seconds: Annotated[
        int, typer.Option("--post-seconds", min=1, help="Grace period for posting a round's step records.")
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
    """Create a training job and escrow its reward.

    Pass --spec for a custom job, or --dataset for the built-in digits preset. Serves the dataset until the job is
    settled, then refunds unspent escrow.

    Example: hydra-node job create --dataset bafy... --reward "2000 HYDRA"
    """
    from hydra_node.campaigns.sponsor import Sponsor
    from hydra_node.campaigns.terms import check_training
    from hydra_node.chain.bindings.structs import TrainingTerms
    from hydra_node.chain.enums import Role
    from hydra_node.console import pixel_scale
    from hydra_node.storage.ipld.cid import Cid
    from hydra_node.training.config import deterrence
    from hydra_node.training.config.presets import digits_spec
    from hydra_node.training.config.spec import parse_draft

    options = NodeOptions(
        wallet, rpc, deployment, keystore, password_file, data_dir, tuple(bootstrap), listen, upload_limit
    )
    if spec is not None:
        reject_conflicts(context, "--spec", *_PRESET_OPTIONS)
        try:
            job_spec = parse_draft(spec.read_bytes(), lambda cid: session.run(_count_samples(options, cid)))
        except OSError as error:
            raise InvalidOptionError(f"cannot read {spec} ({error.strerror})", remedy="check the path") from None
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
        raise InvalidOptionError("missing job spec", remedy="pass --spec FILE or --dataset CID")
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
    # Sponsor repeats these checks; running them here makes the command fail before the prompt.
    check_training(client, terms, wei, job_spec.steps * job_spec.global_batch)
    deterrence.check(terms.rate_per_sample, job_spec.global_batch, terms.penalty, job_spec.audit_rate)
    Cid.parse(job_spec.dataset)
    require_tokens(client, wei)
    output = Output(as_json)
    if warning := pixel_scale.check_range(session.run(_fetch_samples(options, client, job_spec)).features):
        text = f'{warning}: set "scale" in a --spec file; see docs/reference/training.md'
        output.event("unusual_scale", text, scale=job_spec.scale)
    if not client.stakes.operators(Role.VALIDATOR):
        text = "this chain has no validators yet: training can start, but the job cannot settle until it is audited"
        output.event("no_validators", text)
    confirm(f"Escrow {format_hydra(wei)} for {pluralize(job_spec.steps, 'step')}?", yes=yes, as_json=as_json)

    async def main() -> None:
        async with options.host(client) as host:
            sponsor = Sponsor(host, client, output.reporter())
            number = await sponsor.open_job(
                job_spec.canonical_bytes(), job_spec.digest(), wei, terms, job_spec.global_batch
            )
            if wait:
                await _finish(sponsor, output, number, wallet, timeout)
            else:
                output.event("not_serving", _OFFLINE_HINT.format(number, wallet), job=number)

    session.run(main())


async def _count_samples(options: NodeOptions, dataset: str) -> int:
    """Return the number of samples in a dataset's manifest."""
    from hydra_node.datasets.dataset import load_manifest
    from hydra_node.storage.ipld.cid import Cid

    async with options.host(options.client()) as host:
        with waiting_for("a peer to provide the dataset"):
            manifest = await asyncio.to_thread(load_manifest, host.ipfs, Cid.parse(dataset))
    return sum(len(entry.accepted) for entry in manifest.entries)


async def _fetch_samples(options: NodeOptions, client: ChainClient, spec: TrainingSpec) -> Samples:
    """Fetch, verify and pin the dataset, so that no reward is escrowed for a job that cannot start."""
    from hydra_node.jobs.job import open_samples, open_task

    async with options.host(client) as host:
        with waiting_for("a peer to provide the dataset"):
            return await asyncio.to_thread(
                lambda: open_samples(host.ipfs, open_task(host.ipfs, spec)).draw_first(spec, 256)
            )


_OFFLINE_HINT = (
    "the job is unavailable while this node is offline; to serve it until it is settled, run: "
    "hydra-node job wait {} --wallet {}"
)


async def _finish(sponsor: Sponsor, output: Output, number: int, wallet: str, timeout: float) -> None:
    text = f"keep this running until the job is settled; for progress, run: hydra-node job show {number}"
    output.event("keep_running", text, job=number)
    with output.if_interrupted(f"resume with: hydra-node job wait {number} --wallet {wallet}", job=number):
        await sponsor.wait_for_settlement(number, timeout)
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
    """Resume serving a job until it is settled. Unspent escrow is then refunded.

    Example: hydra-node job wait 2
    """
    from hydra_node.campaigns.sponsor import Sponsor
    from hydra_node.chain.enums import Kind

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
    """Refund the unspent escrow of a finished job.

    Example: hydra-node job refund 2
    """
    from hydra_node.chain.enums import Kind

    client = session.open_chain(rpc, deployment, keystore=keystore, wallet=wallet, password_file=password_file)
    refund_job(client, number, Kind.TRAINING, as_json)


@app.command("list")
def list_training(rpc: RpcOption = "", deployment: DeploymentOption = None, as_json: JsonOption = False) -> None:
    """List the training jobs on this chain.

    Example: hydra-node job list
    """
    from hydra_node.chain.enums import Kind

    found = list_jobs(session.open_chain(rpc, deployment), Kind.TRAINING)
    rows = [(number, *row) for number, row in found.items()]
    empty = "no jobs yet; to create one, see: hydra-node job create --help"
    Output(as_json).table("jobs", ("job", *ESCROW_COLUMNS), rows, empty)


@app.command()
def show(
    number: NumberArgument,
    rpc: RpcOption = "",
    deployment: DeploymentOption = None,
    bootstrap: BootstrapOption = [],
    as_json: JsonOption = False,
) -> None:
    """Show a job's model, dataset, escrow, terms and trainers.

    Example: hydra-node job show 2
    """
    from hydra_node.chain.enums import Kind
    from hydra_node.jobs.job import load_spec

    client = session.open_chain(rpc, deployment)
    fields = require_job(client, number, Kind.TRAINING)
    terms = client.training.terms(number)
    known = {
        "rate_per_sample_wei": terms.rate_per_sample,
        "min_stake_wei": terms.min_stake,
        "penalty_wei": terms.penalty,
        "audit_fee_wei": terms.audit_fee,
        "steps": terms.steps,
        "round_steps": terms.round_steps,
    }
    # The terms are set by a second transaction after the escrow opens, so they may be missing.
    fields |= known if terms.steps else dict.fromkeys(known)
    fields |= {
        "settled_rounds": client.training.settled_rounds(number),
        "trainers": list(client.training.trainers(number)),
    }

    async def main() -> None:
        async with ephemeral_host(bootstrap, client) as host:
            try:
                async with asyncio.timeout(FETCH_TIMEOUT):
                    spec, _terms = await asyncio.to_thread(load_spec, client, host.ipfs, number)
            except (HydraError, TimeoutError):
                fields["spec"] = UNAVAILABLE
            else:
                fields.update(
                    dataset=spec.dataset,
                    model=spec.model.family,
                    optimizer=spec.optimizer.name,
                    global_batch=spec.global_batch,
                    min_trainers=spec.min_trainers,
                    audit_rate=spec.audit_rate,
                )
        Output(as_json).details("job", fields)

    session.run(main())


@app.command()
def export(
    number: NumberArgument,
    out: Annotated[Path, typer.Option("--out", help="Output file, in safetensors format.")],
    rpc: RpcOption = "",
    deployment: DeploymentOption = None,
    bootstrap: BootstrapOption = [],
    as_json: JsonOption = False,
) -> None:
    """Download a job's trained model. Tensors are keyed by their PyTorch parameter names.

    Example: hydra-node job export 2 --out model.safetensors
    """
    from hydra_node.chain.enums import Kind
    from hydra_node.chain.files import write_private
    from hydra_node.jobs.final_checkpoint import final_checkpoint
    from hydra_node.storage.disk import atomic_create

    if not out.absolute().parent.is_dir():
        raise InvalidOptionError(f"directory {out.parent} does not exist", remedy="create it, or change --out")
    client = session.open_chain(rpc, deployment)
    require_job(client, number, Kind.TRAINING)

    async def main() -> None:
        with atomic_create(out) as temp_path:
            async with ephemeral_host(bootstrap, client) as host:
                with waiting_for("a peer to provide the model"):
                    cid = await final_checkpoint(client, host.ipfs, number)
                    data = await asyncio.to_thread(host.ipfs.cat, cid, 1 << 40)
            write_private(temp_path, data)
        text = f"{out}: {len(data)} bytes, {cid}"
        Output(as_json).event("model", text, job=number, cid=str(cid), bytes=len(data), file=str(out))

    session.run(main())

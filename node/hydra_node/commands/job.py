"""`hydra-node job`: create and manage training jobs."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from hydra_node.chain.bindings.events import RoundSettled, TrainerJoined
from hydra_node.commands.job_create import create
from hydra_node.console import session
from hydra_node.console.confirm import confirm
from hydra_node.console.jobs import (
    ESCROW_COLUMNS,
    FETCH_TIMEOUT,
    UNAVAILABLE,
    SettledTimeout,
    cancel_job,
    ephemeral_host,
    list_jobs,
    refund_job,
    require_job,
    serve_until_settled,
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
)
from hydra_node.console.output import Output
from hydra_node.console.progress import waiting_for
from hydra_node.errors import HydraError

if TYPE_CHECKING:
    from hydra_node.chain.contracts.client import ChainClient
    from hydra_node.storage.kubo.client import IpfsClient

app = typer.Typer(no_args_is_help=True, help="Create and manage training jobs.")

NumberArgument = Annotated[int, typer.Argument(min=1, help="Job ID.")]

app.command()(create)


@app.command()
def wait(
    number: NumberArgument,
    timeout: SettledTimeout = None,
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
    """Follow a job until it is settled, and store its model on this node.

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
        async with options.shared(client, number) as host:
            await serve_until_settled(Sponsor(host, client, output.reporter()), output, number, timeout)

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
    """End an overdue job, which refunds its unspent escrow. Validators normally do this.

    Example: hydra-node job refund 2
    """
    from hydra_node.chain.enums import Kind

    client = session.open_chain(rpc, deployment, keystore=keystore, wallet=wallet, password_file=password_file)
    refund_job(client, number, Kind.TRAINING, as_json)


@app.command()
def cancel(
    number: NumberArgument,
    wallet: WalletOption = "me",
    rpc: RpcOption = "",
    deployment: DeploymentOption = None,
    keystore: KeystoreOption = None,
    password_file: PasswordFileOption = None,
    yes: YesOption = False,
    as_json: JsonOption = False,
) -> None:
    """Cancel your job. It ends at once if training has not begun, and otherwise after a paid notice period.

    Example: hydra-node job cancel 2
    """
    from hydra_node.chain.enums import Kind

    client = session.open_chain(rpc, deployment, keystore=keystore, wallet=wallet, password_file=password_file)
    cancel_job(client, number, Kind.TRAINING, yes=yes, as_json=as_json)


@app.command()
def leave(
    number: NumberArgument,
    wallet: WalletOption = "me",
    rpc: RpcOption = "",
    deployment: DeploymentOption = None,
    keystore: KeystoreOption = None,
    password_file: PasswordFileOption = None,
    yes: YesOption = False,
    as_json: JsonOption = False,
) -> None:
    """Leave a job as a trainer, to free your stake before the job ends.

    Example: hydra-node job leave 2
    """
    from hydra_node.chain.enums import Kind

    client = session.open_chain(rpc, deployment, keystore=keystore, wallet=wallet, password_file=password_file)
    require_job(client, number, Kind.TRAINING)
    question = f"Leave job {number}? If training has begun, you cannot rejoin or post further work."
    confirm(question, yes=yes, as_json=as_json)
    client.training.leave(number)
    allocated = client.training.trainer(number, client.address).allocation
    when = "after a later audit; keep serving your evidence until then to be paid" if allocated else "now"
    Output(as_json).event("left", f"left job {number}; you can unstake {when}", job=number, allocated_wei=allocated)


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
    from hydra_node.training.config.spec import describe_model

    client = session.open_chain(rpc, deployment)
    fields = require_job(client, number, Kind.TRAINING)
    terms = client.training.terms(number)
    joined = dict.fromkeys(event.trainer for event in client.history.find(TrainerJoined, job_id=number))
    fields |= {
        "rate_per_sample_wei": terms.rate_per_sample,
        "min_stake_wei": terms.stake,
        "steps": terms.steps,
        "round_steps": terms.round_steps,
        "settled_rounds": len(client.history.find(RoundSettled, job_id=number)),
        "trainers": [account for account in joined if any(client.training.trainer(number, account).peer_key)],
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
                    dataset=spec.provenance.dataset or spec.dataset,
                    model=describe_model(spec),
                    optimizer=spec.optimizer.name,
                    global_batch=spec.global_batch,
                    local_steps=spec.inner_steps,
                    codec=spec.codec,
                    min_trainers=spec.min_trainers,
                    audit_rate=spec.audit_rate,
                )
            pay = await asyncio.to_thread(_pay, client, host.ipfs, number, fields["trainers"])
        output = Output(as_json)
        output.details("job", fields | ({"pay": pay} if as_json else {}))
        for each in () if as_json else pay:
            output.event("pay", f"{each['account']}: {each['explanation']}")

    session.run(main())


def _pay(client: ChainClient, ipfs: IpfsClient, number: int, trainers: list[str]) -> list[dict[str, object]]:
    """Return each trainer's pay in the latest settlement, with the reasons for unpaid work."""
    from hydra_node import settlements

    if not (rounds := settlements.settled_rounds(client.history, number)):
        return []
    try:
        document = settlements.read(ipfs, rounds[-1], FETCH_TIMEOUT)
    except HydraError as error:
        return [{"account": account.lower(), "explanation": str(error)} for account in trainers]
    last = rounds[-1].result.last
    return [each.summary() | {"explanation": each.explain(last=last)} for each in document.trainers]


@app.command()
def export(
    number: NumberArgument,
    out: Annotated[Path, typer.Option("--out", help="Folder to create, or a .safetensors file for the weights alone.")],
    wallet: WalletOption = "me",
    rpc: RpcOption = "",
    deployment: DeploymentOption = None,
    data_dir: DataDirOption = None,
    bootstrap: BootstrapOption = [],
    as_json: JsonOption = False,
) -> None:
    """Save a job's trained model with its metrics and a model card.

    A fine-tuned model loads with transformers' from_pretrained; LoRA adapters are merged. Files come from the wallet's
    node if it has them, and otherwise from peers. The node then keeps the model. Validators keep it for 30 days.

    Example: hydra-node job export 2 --out my-model/
    """
    from hydra_node.chain.enums import Kind
    from hydra_node.console.dataset_source import local_ipfs
    from hydra_node.storage.disk import atomic_create

    if not out.absolute().parent.is_dir():
        raise InvalidOptionError(f"directory {out.parent} does not exist", remedy="create it, or change --out")
    client = session.open_chain(rpc, deployment)
    require_job(client, number, Kind.TRAINING)
    node = NodeOptions(wallet, data_dir=data_dir, bootstrap=tuple(bootstrap))

    async def main() -> None:
        from hydra_node.jobs.export import accuracy_name, find_model, write_file, write_folder
        from hydra_node.settlements import fetching_result

        write = write_file if out.suffix == ".safetensors" else write_folder
        with atomic_create(out) as temporary, waiting_for("the model's download and evaluation"):
            async with local_ipfs(node, client) as ipfs:
                trained = await find_model(client, ipfs, number)
                what, alternative = (
                    f"job {number}'s dataset, which the metrics need,",
                    ", or use --out FILE.safetensors",
                )
                with fetching_result(client.history, number, what, alternative):
                    metrics = await asyncio.to_thread(write, ipfs, trained, temporary)
        accuracy = accuracy_name(trained.spec)
        lines = [f"{out}: the model of job {number}, {trained.checkpoint}"] + [
            f"{stage} training: validation loss {each['loss']:.4f}, {accuracy} {each['accuracy']:.2%}"
            for stage, each in metrics.items()
        ]
        fields = {"job": number, "cid": str(trained.checkpoint), "file": str(out), "metrics": metrics}
        Output(as_json).event("model", "\n".join(lines), **fields)

    session.run(main())

"""`hydra-node data`: submit data to a campaign from a wallet, and see what became of it."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from hydra_node.commands import store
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
    wallet_address,
)
from hydra_node.console.output import Output

if TYPE_CHECKING:
    from hydra_node.chain.contracts.projection import Projection

app = typer.Typer(no_args_is_help=True, help="Submit data, see what became of it, look after what your node keeps.")

CampaignOption = Annotated[int, typer.Option("--campaign", min=1, help="Number of the campaign.")]


@app.command()
def submit(
    campaign: CampaignOption,
    file: Annotated[
        Path,
        typer.Option("--file", help="An .npz with arrays X and y, a .csv, a .jsonl of texts, or a folder of images."),
    ],
    licence: Annotated[str, typer.Option("--licence", help="Licence under which you give the data.")] = "CC0-1.0",
    wait: Annotated[bool, typer.Option("--wait/--no-wait", help="Serve the data until it is scored.")] = True,
    claim: Annotated[bool, typer.Option("--claim/--no-claim", help="Claim the reward once it is final.")] = True,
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
    """Commit to your data, reveal it when the time has come, serve it until it is scored, claim the reward.

    Interrupted, the same command goes on where it stopped. A bond is lost unless the data is revealed in time.

    Example: hydra-node data submit --campaign 1 --file my-digits.npz --licence CC0-1.0
    """
    from hydra_node.campaigns.submit import Submitter, prepare
    from hydra_node.chain.amounts import counted, format_hydra
    from hydra_node.console import session
    from hydra_node.console.confirm import confirm
    from hydra_node.console.node_options import NodeOptions
    from hydra_node.console.options import require_tokens
    from hydra_node.datasets import tables

    options = NodeOptions(
        wallet, rpc, deployment, keystore, password_file, data_dir, tuple(bootstrap), listen, upload_limit
    )
    tables.read_file(file)  # a bad file is refused before anything is sent
    client = options.client()
    output = Output(as_json)

    async def main() -> None:
        async with options.host(client) as host:
            submitter = Submitter(host, client, options.secrets(), campaign, output.reporter())
            policy = await submitter.policy()
            prepared = prepare(policy, file, licence)
            bond = client.submissions.campaign(campaign).terms.bond
            sealed = ", sealed for its validators and, as far as it pays, its sponsor," if policy.sealed else ""
            question = (
                f"Submit {counted(prepared.item_count, 'item')}{sealed} under {licence} to '{policy.title}', "
                f"bond {format_hydra(bond)}? You agree: {policy.consent}"
            )
            if not await submitter.is_committed(prepared):
                require_tokens(client, bond)
                with session.default_signals():
                    confirm(question, yes=yes, as_json=as_json)
            submission = await submitter.submit(prepared)
            if not wait:
                output.event("not_serving", _UNSERVED, submission=submission)
                return
            with output.if_interrupted(_UNSERVED, submission=submission):
                outcome = await submitter.outcome(submission)
            if claim and outcome.amount:
                paid = await submitter.claim()
                text = f"{format_hydra(paid)} claimed" if paid else "claimed already"
                output.event("claimed", text, job=campaign, amount_wei=paid)
            output.event("done", "", submission=submission)

    session.run(main())


@app.command()
def forget(
    submission: Annotated[int, typer.Argument(min=1, help="Number of the submission; see: hydra-node data status.")],
    wallet: WalletOption = "me",
    rpc: RpcOption = "",
    deployment: DeploymentOption = None,
    keystore: KeystoreOption = None,
    password_file: PasswordFileOption = None,
    data_dir: DataDirOption = None,
    yes: YesOption = False,
    as_json: JsonOption = False,
) -> None:
    """Take a submission back: revoke it on chain, destroy the keys to it, no longer serve it.

    Who holds the keys to sealed data is asked by the revocation to destroy them too, and Hydra's nodes do. Nothing can
    make others forget what they have read, and open data can be copied by anybody. Before the campaign is scored you
    lose the reward; afterwards the next version of the dataset is without your items.

    Example: hydra-node data forget 3
    """
    from hydra_node.campaigns.erasure import forget_submission
    from hydra_node.console.confirm import confirm
    from hydra_node.console.node_options import NodeOptions

    options = NodeOptions(wallet, rpc, deployment, keystore, password_file, data_dir)
    client = options.client()
    confirm(f"Revoke submission {submission} and destroy its keys for good?", yes=yes, as_json=as_json)
    count = forget_submission(client, options.folder, submission)
    text = f"submission {submission} is revoked; keys destroyed here: {count}"
    Output(as_json).event("forgotten", text, submission=submission, keys=count)


_UNSERVED = "nobody can fetch your data while this node is down; to serve it until it is scored: the same with --wait"


@app.command()
def status(
    wallet: WalletOption = "me",
    rpc: RpcOption = "",
    deployment: DeploymentOption = None,
    keystore: KeystoreOption = None,
    as_json: JsonOption = False,
) -> None:
    """List this wallet's submissions, and until when those that are committed must be revealed. Needs no password.

    Example: hydra-node data status --wallet me
    """
    from hydra_node.chain.contracts.projection import books
    from hydra_node.chain.rpc.clock import chain_time
    from hydra_node.console import session

    address = wallet_address(keystore, wallet)
    client = session.chain(rpc, deployment)
    client.history.refresh()
    held, now = books(client.history.all()), chain_time(client.rpc)
    rows = []
    for number, each in held.submissions.items():
        if each.contributor == address:
            state = standing(held, number, now)
            reveal_until = held.campaigns[each.job_id].reveal_end if state == "committed" else None
            claimed = held.claimed.get((each.job_id, address), 0)
            rows.append((number, each.job_id, state, reveal_until, each.item_count, claimed))
    columns = ("submission", "campaign", "state", "reveal_until_at", "items", "claimed_wei")
    Output(as_json).table("submissions", columns, rows, "no submissions yet")


def standing(held: Projection, submission: int, now: int) -> str:
    """What became of a submission by chain time `now`, in a word."""
    from hydra_node.chain.enums import RoundState, SubmissionState

    found = held.submissions[submission]
    if found.state is SubmissionState.EXPIRED:
        return "missed"
    if found.state is SubmissionState.COMMITTED and now >= held.campaigns[found.job_id].reveal_end:
        return "missed"
    rounds = [each.state for each in held.rounds.values() if each.job_id == found.job_id]
    if found.state is SubmissionState.REVEALED and rounds and rounds[-1] is RoundState.TALLIED:
        return "scored"
    return found.state.name.lower()


app.command("add")(store.add)
app.command("get")(store.get)
app.command("export")(store.export)
app.command("import")(store.import_archive)
app.command("list")(store.list_)
app.command("keep")(store.keep)
app.command("remove")(store.remove)
app.command("limit")(store.limit)
app.command("check")(store.check)

"""`hydra-node data`: submit data to campaigns and track submissions."""

from __future__ import annotations

import asyncio
import contextlib
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from hydra_node.chain.amounts import format_hydra, pluralize
from hydra_node.commands import store
from hydra_node.console import background, session
from hydra_node.console.confirm import confirm
from hydra_node.console.data_options import (
    FORMATS,
    ImageColumn,
    LabelColumn,
    LicenseOption,
    SplitOption,
    TextColumn,
)
from hydra_node.console.node_options import NodeOptions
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
    require_tokens,
    wallet_address,
)
from hydra_node.console.output import Output

if TYPE_CHECKING:
    from hydra_node.chain.contracts.projection import Projection

app = typer.Typer(no_args_is_help=True, help="Submit data and manage the local block store.")

CampaignOption = Annotated[int, typer.Option("--campaign", min=1, help="Campaign ID.")]


@app.command()
def submit(
    campaign: CampaignOption,
    file: Annotated[Path, typer.Option("--file", help=f"Data to submit: {FORMATS}.")],
    label: LabelColumn = "",
    text: TextColumn = "",
    image: ImageColumn = "",
    split: SplitOption = "",
    licence: LicenseOption = "CC0-1.0",
    wait: Annotated[
        bool, typer.Option("--wait/--no-wait", help="Wait for the score, or leave that to a background node.")
    ] = True,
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
    """Submit data to a campaign.

    Commits to the data, reveals it in the reveal phase, serves it until it is scored, and claims the reward. If
    interrupted, rerun the same command to resume. The bond is forfeited if the data is not revealed and served.

    Example: hydra-node data submit --campaign 1 --file my-digits.npz --licence CC0-1.0
    """
    from hydra_node.campaigns.submit import Submitter, prepare_table
    from hydra_node.chain.contracts.actions import max_submission_fee
    from hydra_node.datasets.readers import ReadOptions
    from hydra_node.datasets.readers.table import open_table

    options = NodeOptions(
        wallet, rpc, deployment, keystore, password_file, data_dir, tuple(bootstrap), listen, upload_limit
    )
    read_options = ReadOptions(label=label, text=text, image=image, split=split)
    output = Output(as_json)

    async def main() -> None:
        async with options.shared(client, campaign) as host:
            submitter = Submitter(host, client, options.secrets(), campaign, output.reporter())
            policy = await submitter.policy()
            prepared = await asyncio.to_thread(prepare_table, policy, table, licence)
            extracted.close()
            if not await submitter.is_committed(prepared):
                bond, most = client.submissions.terms(campaign).bond, max_submission_fee(client, campaign)
                fee = client.submissions.submission_fee(campaign, client.submissions.submission_count(campaign) + 1)
                sealed = ", sealed for the validators and (paid items only) the sponsor," if policy.sealed else ""
                question = (
                    f"Submit {pluralize(prepared.item_count, 'item')}{sealed} under {licence} to '{policy.title}', "
                    f"bond {format_hydra(bond, 'up')}, fee {format_hydra(fee, 'up')} "
                    f"(up to {format_hydra(most, 'up')} if others commit first)? You agree: {policy.consent}"
                )
                require_tokens(client, bond + fee)
                with session.default_signals():
                    confirm(question, yes=yes, as_json=as_json)
            submission = await submitter.submit(prepared)
            if not wait:
                await asyncio.to_thread(background.hand_over, options, output, submission=submission)
                return
            with output.if_interrupted(_OFFLINE_HINT, submission=submission):
                outcome = await submitter.outcome(submission)
            if claim and outcome.amount:
                paid = await submitter.claim()
                text = f"{format_hydra(paid)} claimed" if paid else "already claimed"
                output.event("claimed", text, job=campaign, amount_wei=paid)
            output.event("done", "", submission=submission)

    with contextlib.ExitStack() as extracted:
        table = extracted.enter_context(open_table(file, read_options, output.note))
        client = options.client()
        session.run(main())


@app.command()
def forget(
    submission: Annotated[int, typer.Argument(min=1, help="Submission ID, as listed by `data status`.")],
    wallet: WalletOption = "me",
    rpc: RpcOption = "",
    deployment: DeploymentOption = None,
    keystore: KeystoreOption = None,
    password_file: PasswordFileOption = None,
    data_dir: DataDirOption = None,
    yes: YesOption = False,
    as_json: JsonOption = False,
) -> None:
    """Revoke a submission, delete its keys and stop serving it.

    The on-chain revocation asks other key holders to delete their keys too, which Hydra nodes do. It cannot erase
    copies of public or already decrypted data. Revoking in the commit phase returns the bond, and in the reveal phase
    forfeits it. After that, the data is still scored and delivered: others delete their keys one notice period after
    the campaign ends, and `dataset renew` omits your items.

    Example: hydra-node data forget 4294967299
    """
    from hydra_node.campaigns.revocation import forget_submission

    options = NodeOptions(wallet, rpc, deployment, keystore, password_file, data_dir)
    client = options.client()
    confirm(f"Revoke submission {submission} and permanently delete its keys?", yes=yes, as_json=as_json)
    count = forget_submission(client, options.folder, options.secrets(), submission)
    text = f"submission {submission} revoked; local keys deleted: {count}"
    Output(as_json).event("forgotten", text, submission=submission, keys=count)


_OFFLINE_HINT = (
    "the bond and reward are lost unless validators can fetch your data; to serve it, run: hydra-node node start"
)


@app.command()
def status(
    wallet: WalletOption = "me",
    rpc: RpcOption = "",
    deployment: DeploymentOption = None,
    keystore: KeystoreOption = None,
    as_json: JsonOption = False,
) -> None:
    """List your submissions and their reveal deadlines. No password is required.

    Example: hydra-node data status --wallet me
    """
    from hydra_node.chain.contracts.projection import project_events
    from hydra_node.chain.rpc.clock import chain_time

    address = wallet_address(keystore, wallet)
    client = session.open_chain(rpc, deployment)
    client.history.refresh()
    projection, now = project_events(client.history.all()), chain_time(client.rpc)
    rows = []
    for number, each in projection.submissions.items():
        if each.contributor == address:
            state = submission_status(projection, number, now)
            reveal_until = projection.campaigns[each.job_id].reveal_end if state == "committed" else None
            claimed = projection.claimed.get((each.job_id, address), 0)
            rows.append((number, each.job_id, state, reveal_until, each.item_count, claimed))
    columns = ("submission", "campaign", "state", "reveal_until_at", "items", "claimed_wei")
    Output(as_json).table("submissions", columns, rows, "no submissions yet")


def submission_status(projection: Projection, submission: int, now: int) -> str:
    """Return a submission's one-word status at chain time `now`."""
    from hydra_node.campaigns.scores import submission_bit
    from hydra_node.chain.enums import SubmissionState

    found = projection.submissions[submission]
    if found.state is SubmissionState.COMMITTED and now >= projection.campaigns[found.job_id].reveal_end:
        return "missed"
    if found.state is SubmissionState.REVEALED and (result := projection.rewards.get(found.job_id)):
        unavailable = sum(word << 256 * index for index, word in enumerate(result.penalties))
        return "unavailable" if unavailable & submission_bit(submission) else "scored"
    return found.state.name.lower()


app.command("list")(store.list_)
app.command("keep")(store.keep)
app.command("remove")(store.remove)
app.command("limit")(store.limit)

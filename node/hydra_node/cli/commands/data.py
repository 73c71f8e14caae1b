"""`hydra-node data`: submit data to campaigns, track submissions and manage the block store."""

import asyncio
import contextlib
from pathlib import Path
from typing import Annotated

import typer

from hydra_node.chain.amounts import pluralize
from hydra_node.chain.contracts.actions import max_submission_fee
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.projection import Projection, project_events
from hydra_node.chain.enums import SubmissionState
from hydra_node.chain.rpc.clock import chain_time
from hydra_node.cli.console import background, session
from hydra_node.cli.console.account_options import AccountOptions, SignerOptions
from hydra_node.cli.console.data_options import FORMATS, ColumnOptions, LicenseOption
from hydra_node.cli.console.node_options import DataDirOption, NodeOptions, StoreOptions
from hydra_node.cli.console.options import require_tokens
from hydra_node.cli.console.output import InteractiveOutput, Output
from hydra_node.datasets.readers.table import open_table
from hydra_node.ipfs.blockstore import tags
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.protocol.campaigns.policy import CampaignPolicy
from hydra_node.protocol.campaigns.reading import to_items
from hydra_node.protocol.campaigns.scores import submission_bit
from hydra_node.roles.contributor.commitment import prepare_items
from hydra_node.roles.contributor.submit import Submitter, forget_submission

ContentArgument = Annotated[str, typer.Argument(help="CID of a dataset, a document or a file.")]


def submit(
    campaign: Annotated[int, typer.Option(min=1, help="Campaign ID.")],
    file: Annotated[Path, typer.Option(help=f"Data to submit: {FORMATS}.")],
    *,
    columns: ColumnOptions,
    licence: LicenseOption = "CC0-1.0",
    wait: Annotated[bool, typer.Option(help="Wait for the score, or leave that to a background node.")] = True,
    node: NodeOptions,
    output: InteractiveOutput,
) -> None:
    """Submit data to a campaign.

    Commits to the data, reveals it in the reveal phase, serves it until it is scored, and claims the reward. If
    interrupted, rerun the same command to resume. The bond is forfeited if the data is not revealed and served.

    Example: hydra-node data submit --campaign 1 --file my-digits.npz --licence CC0-1.0
    """

    async def main() -> None:
        async with node.shared(client, campaign) as host:
            submitter = Submitter(host, client, node.secrets(), campaign, output.reporter())
            policy = await submitter.policy()
            found = await asyncio.to_thread(to_items, table, policy.item_schema)
            prepared = await asyncio.to_thread(prepare_items, policy, found, licence, table.name)
            extracted.close()
            if not await submitter.is_committed(prepared):
                session.confirm(output, _question(client, campaign, policy, prepared.item_count, licence))
            submission = await submitter.contribute(prepared, wait=wait)
            if not wait:
                await asyncio.to_thread(background.hand_over, node, output, submission=submission)
                return
            output.event("done", "", submission=submission)

    with contextlib.ExitStack() as extracted:
        table = extracted.enter_context(open_table(file, columns.read_options(), output.note))
        client = node.client()
        session.run(main())


def _question(client: ChainClient, campaign: int, policy: CampaignPolicy, items: int, licence: str) -> str:
    """Return what a contributor must agree to. Raises InvalidOptionError if the wallet cannot pay for it."""
    bond = client.submissions.terms(campaign).bond
    fee = client.submissions.submission_fee(campaign, client.submissions.submission_count(campaign) + 1)
    require_tokens(client, bond + fee)
    most = client.currency.format(max_submission_fee(client, campaign), "up")
    sealed = ", sealed for the validators and (paid items only) the sponsor," if policy.sealed else ""
    return (
        f"Submit {pluralize(items, 'item')}{sealed} under {licence} to '{policy.title}', "
        f"bond {client.currency.format(bond, 'up')}, fee {client.currency.format(fee, 'up')} "
        f"(up to {most} if others commit first)? You agree: {policy.consent}"
    )


def forget(
    submission: Annotated[int, typer.Argument(min=1, help="Submission ID, as listed by `data status`.")],
    *,
    signer: SignerOptions,
    data_dir: DataDirOption = None,
    output: InteractiveOutput,
) -> None:
    """Revoke a submission, delete its keys and stop serving it.

    The on-chain revocation asks other key holders to delete their keys too, which Hydra nodes do. It cannot erase
    copies of public or already decrypted data. Revoking in the commit phase returns the bond, and in the reveal phase
    forfeits it. After that, the data is still scored and delivered: others delete their keys one notice period after
    the campaign ends, and `dataset renew` omits your items.

    Example: hydra-node data forget 4294967299
    """
    client = signer.client()
    node = StoreOptions(wallet=signer.wallet, data_dir=data_dir)
    output.confirm(f"Revoke submission {submission} and permanently delete its keys?")
    count = forget_submission(client, node.folder, node.secrets(), submission)
    text = f"submission {submission} revoked; local keys deleted: {count}"
    output.event("forgotten", text, submission=submission, keys=count)


def status(account: AccountOptions, output: Output) -> None:
    """List your submissions and their reveal deadlines. No password is required.

    Example: hydra-node data status --wallet me
    """
    address = account.address()
    client = account.reader()
    client.history.refresh()
    projection = project_events(client.history.all())
    now = chain_time(client.rpc)
    rows = []
    for number, each in projection.submissions.items():
        if each.contributor == address:
            state = submission_status(projection, number, now)
            reveal_until = projection.campaigns[each.job_id].reveal_end if state == "committed" else None
            claimed = projection.claimed.get((each.job_id, address), 0)
            rows.append((number, each.job_id, state, reveal_until, each.item_count, claimed))
    columns = ("submission", "campaign", "state", "reveal_until_at", "items", "claimed_wei")
    output.table("submissions", columns, rows, "no submissions yet", client.currency)


def submission_status(projection: Projection, submission: int, now: int) -> str:
    """Return a submission's one-word status at chain time `now`."""
    found = projection.submissions[submission]
    if found.state is SubmissionState.COMMITTED and now >= projection.campaigns[found.job_id].reveal_end:
        return "missed"
    result = projection.rewards.get(found.job_id)
    if found.state is SubmissionState.REVEALED and result:
        unavailable = sum(word << 256 * index for index, word in enumerate(result.penalties))
        return "unavailable" if unavailable & submission_bit(submission) else "scored"
    return found.state.name.lower()


def keep(
    content: ContentArgument,
    publish: Annotated[bool, typer.Option("--publish", help="Also copy it to your node's Kubo daemon.")] = False,
    *,
    node: StoreOptions,
    output: Output,
) -> None:
    """Queue content to be fetched and pinned. Your node fetches it once it is running and a peer provides it.

    Example: hydra-node data keep bafyrei...
    """
    store = node.block_store()
    root = Cid.parse(content)
    store.want(root)
    if publish:
        store.mark_public(root)
    text = f"queued {content}; it is fetched while your node is running: hydra-node node start --wallet {node.wallet}"
    output.event("wanted", text, cid=content)


def list_(node: StoreOptions, output: Output) -> None:
    """List pinned and queued content.

    Example: hydra-node data list
    """
    store = node.block_store()
    incomplete = set(store.incomplete_pins())
    pins = {pin: tags.read(store, pin) for pin in store.pins()}
    rows = [(str(cid), "incomplete" if pin in incomplete else "whole", tag) for pin, (tag, cid) in pins.items()]
    rows += [(str(cid), "wanted", "") for cid in set(store.wanted()) - pins.keys()]
    output.table("content", ("cid", "state", "tag"), sorted(rows), "no pinned or queued content")


def remove(content: ContentArgument, node: StoreOptions, output: Output) -> None:
    """Delete content and stop fetching it. Blocks shared with other content are kept.

    Example: hydra-node data remove bafybei...
    """
    store = node.block_store()
    root = Cid.parse(content)
    # A running job's evidence is not the user's to delete: its loss would cost pay or stake.
    pins = {pin: tags.read(store, pin) for pin in store.pins()}
    models = [pin for pin, (tag, target) in pins.items() if tag.startswith("model/") and target == root]
    size = store.discard(root, *models)
    output.event("removed", f"{size} bytes removed", cid=content, size=size)


def limit(
    gigabytes: Annotated[float | None, typer.Argument(min=0, help="New quota in GB; 0 for unlimited.")] = None,
    *,
    node: StoreOptions,
    output: Output,
) -> None:
    """Show or set the disk quota of the block store and of training. Existing blocks are kept.

    Example: hydra-node data limit 50
    """
    store = node.block_store()
    if gigabytes is not None:
        store.set_quota(int(gigabytes * 1e9) or None)
    used = store.usage().size
    quota = store.quota
    text = f"{used / 1e9:.3f} GB used " + (f"of {quota / 1e9:g} GB" if quota else "(no limit)")
    output.event("limit", text, used=used, limit=quota)

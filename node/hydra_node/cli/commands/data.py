"""`hydra-node data`: submit data to campaigns, track submissions and manage the block store."""

from dataclasses import astuple, fields
from pathlib import Path
from typing import Annotated

import typer

from hydra_node.cli.console.flags import FlagsOf
from hydra_node.cli.console.options import COLUMN_MAPPING, FORMATS, InvitationOption, read_invitation
from hydra_node.cli.console.output import Output
from hydra_node.client.client import Client
from hydra_node.datasets.readers import ReadOptions
from hydra_node.ipfs.ipld.cid import Cid, Multicodec

ContentArgument = Annotated[str, typer.Argument(help="CID of a dataset, a document or a file; or campaign:N.")]


def submit(
    campaign: Annotated[int, typer.Option(min=1, help="Campaign ID.")],
    file: Annotated[Path, typer.Option(help=f"Data to submit: {FORMATS}.")],
    *,
    columns: Annotated[ReadOptions, FlagsOf(ReadOptions, only=(*COLUMN_MAPPING, "personal_data"))],
    invitation: InvitationOption = None,
    wait: Annotated[bool, typer.Option(help="Also wait for the score and the pay.")] = False,
    client: Client,
    output: Output,
) -> None:
    """Submit data to a campaign.

    Returns once a quorum of validators holds the data. You may then go offline, and collect the pay and the bond later
    with `claim`. If interrupted, rerun the same command at once: the bond is lost unless the data is delivered.

    Example: hydra-node data submit --campaign 1 --file my-digits.npz
    """
    from hydra_node.client.campaigns import Campaign

    link = read_invitation(invitation)
    chosen = Campaign(client.session, campaign)  # a bad file is reported before the chain is asked
    submission = chosen.submit(file, columns=columns, invitation=link, wait=wait)
    if wait:
        output.event("done", submission=submission.number)


def forget(
    submission: Annotated[int, typer.Argument(min=1, help="Submission ID, as listed by `data status`.")],
    *,
    client: Client,
) -> None:
    """Withdraw a submission, and stop serving it.

    This cannot erase copies that others have fetched. Until the campaign closes, withdrawing forfeits the pay and the
    bond. After that, you keep both. In either case, later jobs and exports leave your items out.

    Example: hydra-node data forget 4294967299
    """
    client.submission(submission).cancel()


def status(client: Client, output: Output) -> None:
    """List your submissions with their deadlines and the time of pay. No password is required.

    Example: hydra-node data status --wallet me
    """
    from hydra_node.campaigns.contributing.status import SubmissionStatus

    rows = [astuple(each) for each in client.submissions()]
    columns = [each.name for each in fields(SubmissionStatus)]
    output.table("submissions", columns, rows, "no submissions yet", client.session.reader.currency)


def list_(client: Client, output: Output) -> None:
    """List pinned content.

    Example: hydra-node data list
    """
    rows = [astuple(each) for each in client.storage.contents()]
    output.table("content", ("cid", "state", "tag"), rows, "no pinned content")


def publish(
    content: Annotated[str, typer.Argument(help="File or folder, such as an exported model; a CID; or campaign:N.")],
    client: Client,
    output: Output,
) -> None:
    """Copy content to your Kubo daemon, from which anybody can fetch it.

    Copies that other IPFS nodes make cannot be erased.

    Example: hydra-node data publish my-model/
    """
    cid = client.storage.publish(content)
    command = "hydra-node data fetch" if Cid.parse(cid).codec is Multicodec.DAG_CBOR else "ipfs get"
    output.event("published", f"{content} is pinned in Kubo; anybody can now run: {command} {cid}", cid=cid)


def fetch(content: ContentArgument, client: Client, output: Output) -> None:
    """Download content, such as a dataset, from IPFS through your Kubo daemon.

    Example: hydra-node data fetch bafyrei...
    """
    client.storage.fetch(content)
    output.event("fetched", f"{content} is pinned in this node", cid=content)


def remove(content: ContentArgument, client: Client, output: Output) -> None:
    """Delete content. Blocks shared with other content are kept.

    Example: hydra-node data remove bafybei...
    """
    size = client.storage.remove(content)
    output.event("removed", f"{size} bytes removed", cid=content, size=size)

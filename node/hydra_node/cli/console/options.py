"""Arguments that several commands share, and checks that refuse an option which would have no effect."""

from pathlib import Path
from typing import Annotated

import typer

from hydra_node.client.client import Client
from hydra_node.errors import HydraError, InvalidOptionError
from hydra_node.session.config import read_setting

NumberArgument = Annotated[int, typer.Argument(min=1, help="ID of the job or campaign.")]
FORMATS = "CSV, Excel, JSONL, Parquet, text, .npz, or a folder or archive of these, of images or of recordings"

NameOption = Annotated[str, typer.Option(help="What the host of the link calls you. Default: your user name.")]
GroupByOption = Annotated[
    list[str], typer.Option(metavar="COLUMN", help="Column of the test set that defines groups. Repeatable.")
]

COLUMN_MAPPING = (
    "label",
    "text",
    "image",
    "prompt",
    "completion",
    "chosen",
    "rejected",
    "messages",
    "parts",
    "tier",
    "keep_marks",
    "skip_rows",
    "split",
    "sheet",
    "encoding",
    "skip_unlabeled",
    "skip_unusable",
)
"""The fields of `ReadOptions` that say how to find rows and columns in a data file, such as which column is the label.

Commands offer just these as flags when a campaign or a trained model already defines what the data must look like.
"""


def given_options(context: typer.Context, *parameters: str) -> list[str]:
    """Return the flags, such as "--stake", of those named `parameters` that the user has typed on the command line."""
    given = []
    for name in parameters:
        source = context.get_parameter_source(name)
        if source is not None and source.name == "COMMANDLINE" and context.params[name] is not False:
            given.append(next(each.opts[0] for each in context.command.params if each.name == name))
    return given


def reject_conflicts(context: typer.Context, option: str, *parameters: str) -> None:
    """Raise InvalidOptionError if the user typed the flag of any of `parameters`, which `option` excludes."""
    for given in given_options(context, *parameters):
        raise InvalidOptionError(f"{given} cannot be used with {option}", remedy=f"remove {given} or {option}")


def reject_without(context: typer.Context, missing: str, *parameters: str) -> None:
    """Raise InvalidOptionError if the user typed the flag of any of `parameters`, which need the option `missing`."""
    for given in given_options(context, *parameters):
        raise InvalidOptionError(f"{given} has no effect without {missing}", remedy=f"remove it, or add {missing}")


def read_link(argument: str) -> str:
    """Return the link that was given as a command's argument or, if the argument is "-", prompt for it.

    A link can hold a secret, and other users of a machine can read a command line.
    """
    return str(typer.prompt("Link", err=True)) if argument == "-" else argument


def take_link_rpc(context: typer.Context, client: Client) -> str:
    """Return the `--rpc` URL that the user has typed beside a link to join a network, or "" if there is none.

    Like any connection option, `--rpc` has already been applied to `client`. But the URL belongs to the network that is
    about to be joined, and `client` must stay on the current network until then. This function therefore also resets
    the client's `rpc` to the saved setting.

    Raises:
        InvalidOptionError: `--deployment` or `--bootstrap` was given too. The link sets both.
    """
    reject_conflicts(context, "a link", "deployment", "bootstrap")
    client.session.reconfigure(rpc=read_setting(client.config.home, "rpc"))
    return context.params["rpc"] or ""


InvitationOption = Annotated[Path | None, typer.Option(help="File with your invitation link, which is secret.")]


def read_invitation(file: Path | None) -> str:
    """Return the link in the file of an `InvitationOption`, or "" without a file. Raises HydraError if it has none."""
    from hydra_node.chain.wallet.keystore import read_secret

    link = read_secret(file) if file and file.exists() else ""
    if file and not link:  # the argument is not quoted, because it may be the link itself
        raise HydraError("--invitation names no file with a link", remedy="save the link in a file, and pass its path")
    return link

"""`hydra-node dataset`: create and download datasets."""

from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

import typer

from hydra_node.cli.console.client_options import ChainOptions, GuestOptions, SignerOptions, open_client
from hydra_node.cli.console.data_options import FORMATS, ClassesOption, ImportOptions, LicenseOption
from hydra_node.cli.console.output import InteractiveOutput, Output

DatasetArgument = Annotated[str, typer.Argument(help="Dataset CID, from `dataset create` or `campaign create`.")]


@dataclass(frozen=True, kw_only=True)
class PullOptions(GuestOptions, SignerOptions):
    """The options of a download, which uses the chain and the wallet only to request the keys of sealed data."""


def create(
    source: Annotated[str, typer.Argument(help=f"Input: {FORMATS}, or the CID of a file or folder.")],
    *,
    columns: ImportOptions,
    classes: ClassesOption = None,
    licence: LicenseOption = "none",
    node: GuestOptions,
    output: Output,
) -> None:
    """Create a dataset from local data, without a campaign.

    The dataset is pinned in the local block store, and peers can read it while your node is running. `job create` with
    the same wallet serves it until the job is settled.

    Example: hydra-node dataset create reviews.csv --label stars
    """
    open_client(output, node).create_dataset(
        source, columns=columns.read_options(classes=classes), license_name=licence
    )


def pull(
    dataset: DatasetArgument,
    out: Annotated[
        Path, typer.Option(help="A folder for load_dataset, a .parquet file, or .npz with unscaled X and y.")
    ],
    node: PullOptions,
    output: Output,
) -> None:
    """Download, verify and pin a dataset, and save it as Parquet, .npz or a folder with a dataset card.

    The keys of a sealed dataset are requested with your wallet. A public dataset requires no wallet.

    Example: hydra-node dataset pull bafyrei... --out digits.npz
    """
    open_client(output, node).dataset(dataset).export(out)


def renew(dataset: DatasetArgument, chain: ChainOptions, node: GuestOptions, output: Output) -> None:
    """Create a copy of a campaign's dataset without the submissions that were revoked.

    Example: hydra-node dataset renew bafyrei...
    """
    open_client(output, chain, node).dataset(dataset).renew()


def open_(dataset: DatasetArgument, node: GuestOptions, output: InteractiveOutput) -> None:
    """Publish a decrypted copy of a sealed dataset. Training jobs require this. It cannot be undone.

    Example: hydra-node dataset open bafyrei...
    """
    open_client(output, node).dataset(dataset).unseal()

"""`hydra-node transcribe`: draft the transcripts of long recordings."""

from pathlib import Path
from typing import Annotated, Literal

import typer

from hydra_node.client.client import Client

Format = Literal["eaf", "textgrid", "srt", "vtt", "csv", "txt"]


def transcribe(
    files: Annotated[list[Path], typer.Argument(help="Recordings, videos, folders of them, or .eaf files to fill.")],
    model: Annotated[str, typer.Option(help="An exported speech model's folder, or a job's number.")],
    out: Annotated[Path, typer.Option(help="Folder for the drafts. No file in it is overwritten.")],
    form: Annotated[Format, typer.Option("--format", case_sensitive=False, help="Format of the drafts.")] = "eaf",
    tier: Annotated[list[str], typer.Option(help="Tier of an .eaf to fill. Default: its transcript.")] = [],
    threads: Annotated[int | None, typer.Option(min=1, max=1024, help="CPU threads. Default: all.")] = None,
    ray: Annotated[
        str, typer.Option(help='Address of a trusted Ray cluster to run the model on, such as "auto".')
    ] = "",
    *,
    client: Client,
) -> None:
    """Draft the transcripts of recordings of any length, with times.

    Writes one file for each recording. For an .eaf file, it writes a copy whose empty segments are filled. Without
    --ray, nothing leaves this computer. Repeating the command resumes it.

    Example: hydra-node transcribe interviews --model model --out drafts
    """
    named = int(model) if model.isdecimal() else model
    client.transcribe(*files, model=named, out=out, format=form, tiers=tier, threads=threads, ray=ray)

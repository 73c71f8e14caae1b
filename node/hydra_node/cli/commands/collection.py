"""`hydra-node collection`: change what a hosted network collects."""

from collections import Counter, defaultdict
from dataclasses import astuple, fields
from pathlib import Path
from typing import Annotated

import typer

from hydra_node.campaigns.editing import DEFAULT_DAYS, Sentence
from hydra_node.cli.commands.transcribing import Format
from hydra_node.cli.console.output import Output
from hydra_node.client.client import Client
from hydra_node.collection.texts import TextState
from hydra_node.datasets.readers import ReadOptions
from hydra_node.system.terminal import pluralize

NumberArgument = Annotated[int, typer.Argument(min=1, help="The collection's number.")]


def list_(client: Client, output: Output) -> None:
    """List the collections of the network that this computer hosts.

    Example: hydra-node collection list
    """
    summaries = [each.summary() for each in client.collections()]
    rows = [[each.number, each.title, each.is_open, each.items, each.items_wanted] for each in summaries]
    empty = "no collections; to begin one: hydra-node campaign create"
    output.table("collections", ("number", "title", "open", "items", "wanted"), rows, empty)


def sentences(number: NumberArgument, client: Client, output: Output) -> None:
    """List a collection's sentences, each with its index and its number of recordings.

    Example: hydra-node collection sentences 1
    """
    rows = [astuple(each) for each in client.collection(number).sentences()]
    output.table("sentences", [each.name for each in fields(Sentence)], rows, "no sentences")


def add(
    number: NumberArgument,
    file: Annotated[Path, typer.Argument(help="Sentences, as for `campaign create --prompts`.")],
    encoding: Annotated[str, typer.Option(help="Encoding of the file, if it is not UTF-8.")] = "",
    text: Annotated[str, typer.Option(help="Column with the sentences, if the file is a table.")] = "",
    *,
    client: Client,
    output: Output,
) -> None:
    """Offer further sentences. Phones get them at once.

    Example: hydra-node collection add 1 more.txt
    """
    count = client.collection(number).add_sentences(file, columns=ReadOptions(encoding=encoding, text=text))
    output.event("sentences_added", f"added {pluralize(count, 'sentence')}", count=count)


def correct(
    number: NumberArgument,
    index: Annotated[int, typer.Argument(min=0, help="The sentence's index.")],
    text: Annotated[str, typer.Argument(help="The right sentence.")],
    *,
    recordings: Annotated[bool, typer.Option("--recordings", help="Also correct the recordings of it.")] = False,
    client: Client,
    output: Output,
) -> None:
    """Replace a sentence. A recording keeps the words that its speaker saw, unless you pass --recordings.

    Example: hydra-node collection correct 1 17 "The market opens early."
    """
    new = client.collection(number).correct_sentence(index, text, apply_to_recordings=recordings)
    output.event("sentence_corrected", f"sentence {new} is now offered in place of sentence {index}", index=new)


def retire(
    number: NumberArgument,
    indices: Annotated[list[int], typer.Argument(help="The sentences' indices.")],
    *,
    undo: Annotated[bool, typer.Option("--undo", help="Offer them again.")] = False,
    client: Client,
    output: Output,
) -> None:
    """Stop offering some sentences. Their recordings stay.

    Example: hydra-node collection retire 1 17 18
    """
    collection = client.collection(number)
    (collection.restore_sentences if undo else collection.retire_sentences)(indices)
    text = f"{'restored' if undo else 'retired'} {pluralize(len(set(indices)), 'sentence')}"
    output.event("sentences_restored" if undo else "sentences_retired", text, indices=indices)


def add_recordings(
    number: NumberArgument,
    files: Annotated[list[Path], typer.Argument(help="Recordings, videos, folders of them, or .eaf files to fill.")],
    model: Annotated[str, typer.Option(help="Also draft them, with a model's folder or a job's number.")] = "",
    tier: Annotated[list[str], typer.Option(help="Tier of an .eaf to fill. Default: its transcript.")] = [],
    *,
    client: Client,
    output: Output,
) -> None:
    """Cut your own recordings into parts, which every confirmed person can then hear and write down.

    Example: hydra-node collection add-recordings 1 interviews --model 2
    """
    count = client.collection(number).add_recordings(*files, tiers=tier)
    output.event("recordings_added", f"{pluralize(count, 'new part')} can be written down on the phones", count=count)
    if model:
        draft(number, model, client, output)


def draft(
    number: NumberArgument,
    model: Annotated[str, typer.Option(help="An exported speech model's folder, or a job's number.")],
    client: Client,
    output: Output,
) -> None:
    """Let a model draft the recordings that wait for a text. Repeating the command resumes it.

    Example: hydra-node collection draft 1 --model 2
    """
    count = client.collection(number).draft(int(model) if model.isdecimal() else model)
    output.event("drafted", f"drafted {pluralize(count, 'part')}", count=count)


def recordings(number: NumberArgument, client: Client, output: Output) -> None:
    """List the recordings that came without a text, and how far people have written down their parts.

    Example: hydra-node collection recordings 1
    """
    states = defaultdict[str, Counter[str]](Counter)
    for part in client.collection(number).parts():
        states[part.recording or "(given by people)"][part.transcript.state] += 1
    rows = [[name, *(counts[each] for each in TextState)] for name, counts in states.items()]
    output.table("recordings", ("recording", *TextState), rows, "no recordings wait for a text")


def transcripts(
    number: NumberArgument,
    out: Annotated[Path, typer.Option(help="New folder for the files.")],
    form: Annotated[Format, typer.Option("--format", case_sensitive=False, help="Format of the files.")] = "eaf",
    *,
    client: Client,
    output: Output,
) -> None:
    """Write the annotation files of your own recordings, with the texts that people have checked.

    Example: hydra-node collection transcripts 1 --out corrected
    """
    files = client.collection(number).save_transcripts(out, format=form)
    output.event("transcripts", f"{pluralize(len(files), 'file')} written to {out}", files=list(map(str, files)))


def remove_recording(
    number: NumberArgument,
    name: Annotated[str, typer.Argument(help="Its name, as `collection recordings` lists it.")],
    client: Client,
    output: Output,
) -> None:
    """Erase one of your own recordings from a collection, with its drafts and texts.

    Example: hydra-node collection remove-recording 1 canoe.wav
    """
    client.collection(number).remove_recording(name)
    output.event("recording_removed", f"erased {name}", name=name)


def consent(
    number: NumberArgument,
    file: Annotated[Path, typer.Argument(help="A recording of at most two minutes.")],
    client: Client,
    output: Output,
) -> None:
    """Let people who do not read hear what they agree to.

    Example: hydra-node collection consent 1 consent.m4a
    """
    client.collection(number).set_spoken_consent(file)
    output.event("consent_spoken", "phones now offer to play the consent")


def reopen(
    number: NumberArgument,
    items: Annotated[int | None, typer.Option(min=1, help="How many items to keep in all.")] = None,
    hours: Annotated[float | None, typer.Option(help="The same in hours of speech.")] = None,
    days: Annotated[int, typer.Option(min=1, help="Days until it closes.")] = DEFAULT_DAYS,
    *,
    client: Client,
    output: Output,
) -> None:
    """Open a closed collection again, or give an open one a higher target or more time.

    Example: hydra-node collection reopen 1 --hours 10
    """
    collection = client.collection(number)
    collection.reopen(items=items, hours=hours, days=days)
    wanted = collection.summary().items_wanted
    text = f"collection {collection.number} is open for {pluralize(days, 'day')}, and wants {wanted:,} items in all"
    output.event("reopened", text, collection=collection.number, items_wanted=wanted)


def erase_withdrawn(number: NumberArgument, client: Client, output: Output) -> None:
    """Erase withdrawn items now, and not after the seven days in which their speakers can undo that.

    Example: hydra-node collection erase-withdrawn 1
    """
    collection = client.collection(number)
    count = collection.summary().withdrawn_items
    collection.erase_withdrawn()
    output.event("erased", f"erased {pluralize(count, 'withdrawn item')}", count=count)

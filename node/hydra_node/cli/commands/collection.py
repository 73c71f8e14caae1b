"""`hydra-node collection`: change what a hosted network collects."""

from dataclasses import astuple, fields
from pathlib import Path
from typing import Annotated

import typer

from hydra_node.cli.console.output import Output
from hydra_node.client.client import Client
from hydra_node.datasets.readers import ReadOptions
from hydra_node.roles.sponsor.campaigns.continuing import DEFAULT_DAYS
from hydra_node.roles.sponsor.campaigns.editing import Sentence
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

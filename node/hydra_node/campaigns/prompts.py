"""Read a campaign's prompts, and widen its columns to fit them.

A *prompt* is the part of a row that the sponsor supplies, such as a sentence to read or a photo to label. Contributors
add the other columns.
"""

import dataclasses
import math
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path

from msgspec.structs import replace

from hydra_node.campaigns import free_speech
from hydra_node.campaigns.invitations import USUAL_GROUP
from hydra_node.campaigns.sentences import clip_seconds, reading_seconds, screen_sentences
from hydra_node.datasets import audio, items
from hydra_node.datasets.columns import Column, abbreviate, with_role
from hydra_node.datasets.errors import InvalidDataError, no_effect_error
from hydra_node.datasets.items import Item
from hydra_node.datasets.readers import ReadOptions, Report
from hydra_node.datasets.readers.parsing.archives import explain_read_errors
from hydra_node.datasets.readers.table import Table
from hydra_node.datasets.splitting import DEFAULT_SHARE
from hydra_node.protocol.campaigns.policy import MIN_ITEMS, MIN_REFERENCE, check_prompt_columns
from hydra_node.protocol.campaigns.prompts import MAX_PROMPTS_BYTES, Prompts
from hydra_node.protocol.campaigns.row_view import RowView
from hydra_node.protocol.campaigns.table_conversion import MIN_RECORDING_SECONDS, table_to_items
from hydra_node.session.session import Session
from hydra_node.storage import datasets
from hydra_node.system.terminal import pluralize

_TEXT_KINDS = ("text", "messages")
_LEAST_ANSWER_BYTES = 1000  # if the examples are too few to show how long an answer can be
_SHOWN_SENTENCES = 3  # of each finding
_RECORDING = Column("audio", "audio", shape=(MIN_RECORDING_SECONDS * audio.SAMPLE_RATE,))
SPEECH_VIEW = RowView((_RECORDING, Column("text", "text", "completion", shape=(_LEAST_ANSWER_BYTES,))))
"""The columns of a speech campaign whose sponsor gives no examples: a recording and its transcript."""


class ArchiveAsPromptsError(InvalidDataError):
    """A sponsor's prompts are recordings that have drafts, or are too long, and so can only be an archive."""


def open_prompts(
    session: Session,
    source: str,
    options: ReadOptions,
    view: RowView,
    reference: Sequence[Item],
    *,
    details: bool = False,
) -> Prompts:
    """Read the sentences, questions or items to label that a sponsor has passed as `--prompts`.

    Args:
        session: Receives the notes, and fetches a dataset from peers.
        source: A path or a dataset's CID. A .txt file has one prompt on each line.
        options: The sponsor's options for reading data. If there is a `reference`, most apply only to that.
        view: The campaign's columns.
        reference: The sponsor's answered examples.
        details: Whether to report every sentence that is left out or doubted.
    """
    if (view == free_speech.SPOKEN_PROMPTS or (view == SPEECH_VIEW and not reference)) and (
        spoken := free_speech.read_bare_recordings(source)
    ):
        return _post(source, session.note, Prompts(free_speech.SPOKEN_PROMPTS, ("spoken_prompt",), (*spoken,)), ())
    own = ReadOptions(image=options.image, personal_data=options.personal_data) if reference else options
    if source.lower().endswith(".txt"):
        with explain_read_errors(source):
            if Path(source).expanduser().stat().st_size > MAX_PROMPTS_BYTES:
                raise ValueError(f"it exceeds {MAX_PROMPTS_BYTES:,} bytes")
        own = dataclasses.replace(own, by_line=True, encoding=options.encoding)
    with datasets.open_source(session, source, own) as table:
        require_no_contributors(table)
        return read_prompts(table, view, reference, details=details)


def require_no_contributors(table: Table) -> None:
    """Raise InvalidDataError if a table of prompts has rows that people have given to a campaign."""
    if table.lineage.origins:
        # An answer repeats its prompt, and has only its own submission as its origin.
        raise InvalidDataError(
            "a campaign's items cannot be prompts, because their contributors could no longer withdraw them",
            remedy="if they have agreed to that, save the items with `hydra-node dataset pull`, and name the file",
        )


def require_size(name: str, posted: Sequence[Item]) -> None:
    """Raise InvalidDataError if the prompts from the source `name` are too many for one campaign."""
    size = sum(len(prompt) + items.OVERHEAD_BYTES for prompt in posted)
    most = min(items.MAX_ITEMS, len(posted) * MAX_PROMPTS_BYTES // max(1, size))
    if len(posted) > most:
        raise InvalidDataError(
            f"{name} has {len(posted):,} prompts",
            expected=f"at most about {most:,} of this size",
            remedy="divide them among several campaigns",
        )


def read_prompts(table: Table, view: RowView, reference: Sequence[Item], *, details: bool = False) -> Prompts:
    """Turn a table into a campaign's prompts: the parts of rows that the sponsor supplies and people complete.

    Repeated prompts and unreadable sentences are left out, and the rest is put into a pseudorandom order.

    Args:
        table: The prompts, with some but not all of the campaign's columns.
        view: The campaign's columns. The result's `view` replaces it, and has room for the longest prompt. Without a
            reference, it is that of free speech if the table has recordings or pictures instead of sentences.
        reference: The answered examples. Sentences to read aloud need none.
        details: Whether to report every sentence that is left out or doubted.

    Raises:
        ArchiveAsPromptsError: People are to transcribe recordings that already have texts, or are too long.
        HydraError: The table has none or all of the campaign's columns, or is too large.
    """
    sources = _find_supplied(table, view.columns)
    if view == SPEECH_VIEW and not reference and sources.keys() != {"text"}:
        view = free_speech.view_of_prompts(table) or view
    if view.has_free_speech:
        sources = _find_asked(table, view.columns[0], sources)
    elif view.modality == "audio":
        _refuse_archive(table, view, sources)
    if not (sources or reference):
        remedy = "give it the heading 'sentence', name it with --text, or save a .txt file with one on each line"
        raise InvalidDataError(f"{table.name} has no column of sentences", remedy=remedy)
    check_prompt_columns(view.columns, sources)
    supplied = [replace(_unbounded(each), name=sources[each.name]) for each in view.columns if each.name in sources]
    located = table_to_items(table, supplied)
    found = [item for _, item in located]
    if sentences := Prompts(view, tuple(sources), tuple(found)).sentences:
        kept = _screen(table, [place for place, _ in located], sentences, details=details)
        found = [found[index] for index in kept]
        if free_speech.are_questions(sentences):
            table.report("people read these questions aloud; to have them answered instead, pass --questions")
    return _post(table.name, table.report, Prompts(view, tuple(sources), tuple(found)), reference)


def _post(name: str, report: Report, read: Prompts, reference: Sequence[Item]) -> Prompts:
    """Return the distinct prompts among those that were `read` from the file `name`, with columns that fit them."""
    view, found = read.view, read.posted
    # A file may be sorted by topic or class. In this order, everybody gets a fair sample and no hint.
    posted = tuple(sorted(set(found), key=items.item_hash))
    if len(posted) < len(found):
        report(f"left out {pluralize(len(found) - len(posted), 'repeated prompt')}")
    require_size(name, posted)
    prompts = Prompts(view, read.names, posted)
    _refuse_blank(name, prompts)
    fitted = RowView(tuple(_with_room(column, prompts, reference) for column in view.columns))
    fitted.check()
    asked = abbreviate([column.name for column in prompts.answer_columns])
    report(f"{pluralize(len(posted), 'prompt')} with {abbreviate(prompts.names)}; contributors add {asked}")
    return Prompts(fitted, prompts.names, posted)


def count_recordings(prompts: Prompts, hours: float, report: Report) -> int:
    """Estimate how many recordings of sentences or of free answers fill `hours`, and warn if the prompts are too few.

    Raises:
        InvalidDataError: The prompts are neither read nor answered aloud.
    """
    if prompts.view.has_free_speech:
        seconds = free_speech.answer_seconds(prompts.view, prompts.posted)
        wanted = max(math.ceil(3600 * hours / seconds), MIN_ITEMS)
        report(f"{hours:g} h take {wanted:,} answers of about {seconds:.0f} s")
        if (people := math.ceil(wanted / len(prompts))) > USUAL_GROUP:
            report(f"WARNING: nobody answers a prompt twice, so with these you need at least {people:,} people")
        return wanted
    if not prompts.sentences:
        raise no_effect_error("--hours", "sentences to read aloud")
    mean_seconds = sum(map(reading_seconds, prompts.sentences)) / len(prompts)
    wanted = max(math.ceil(3600 * hours / mean_seconds), MIN_ITEMS)
    readings = wanted / len(prompts)
    report(f"{hours:g} h take {wanted:,} recordings of about {mean_seconds:.0f} s: {readings:.1f} of each sentence")
    # With more readings than the usual group has test speakers, those would run out of test sentences.
    enough = math.ceil(wanted / (DEFAULT_SHARE * USUAL_GROUP))
    if len(prompts) < enough:
        report(f"WARNING: the file is too short for {hours:g} h from {USUAL_GROUP} people: write {enough:,} sentences")
        report(f"  nobody reads a sentence twice, so with this file you need at least {math.ceil(readings):,} people")
    return wanted


def _screen(table: Table, places: Sequence[str], sentences: Sequence[str], *, details: bool) -> list[int]:
    """Name the sentences that are left out or doubted, and return the indices of those to post."""
    _refuse_merged_lines(table, places, sentences)
    kept = []
    named = defaultdict(list)
    for index, finding in enumerate(screen_sentences(sentences)):
        if finding and sentences[index].strip():
            place = places[index].rpartition(", ")[2]
            named[finding].append(f"  {place}: {abbreviate([sentences[index]])}")
        if not (finding and finding.is_left_out):
            kept.append(index)
    for finding, lines in named.items():
        shown = lines if details else lines[:_SHOWN_SENTENCES]
        verdict = "left out" if finding.is_left_out else "kept, but people may read them in different ways"
        more = "; --details lists all" if len(shown) < len(lines) else ""
        table.report(f"sentences that {finding} ({len(lines):,}): {verdict}{more}")
        for line in shown:
            table.report(line)
    if not kept:
        raise InvalidDataError(f"{table.name} has no sentence to read", remedy="write one short sentence on each line")
    return kept


def _refuse_merged_lines(table: Table, places: Sequence[str], sentences: Sequence[str]) -> None:
    """In a delimited file of one column, nothing tells a cell of several lines from a quotation that spans rows."""
    if len(table.profiles) > 1 or not table.name.lower().endswith((".csv", ".tsv", ".txt")):
        return
    for place, sentence in zip(places, sentences, strict=True):
        if "\n" in sentence.strip() or "\r" in sentence.strip():
            raise InvalidDataError(
                f"{place}: a quotation mark joins several lines into one sentence",
                remedy="if each line is a sentence, save the file as .txt; if they are one, save it as .xlsx",
            )


def _find_supplied(table: Table, columns: Sequence[Column]) -> dict[str, str]:
    """Map each campaign column that the table supplies to the table's name for it. Empty columns do not count."""
    filled = [name for name, profile in table.profiles.items() if set(+profile.counts) - {"placeholder"}]
    by_spelling = {name.casefold(): name for name in filled}
    sources = {each.name: by_spelling[each.name.casefold()] for each in columns if each.name.casefold() in by_spelling}
    # Common Voice calls the column "sentence", and has others beside it.
    transcript = table.options.completion or table.options.text or by_spelling.get("sentence")
    if not sources and transcript and RowView(tuple(columns)).modality == "audio":
        return {column.name: transcript for column in with_role(columns, "completion")}
    if sources or len(filled) != 1:
        return sources
    # A list of sentences or a folder of photos has no heading to go by.
    kind = table.profiles[filled[0]].kind
    wanted_kind = kind if kind in ("image", "audio") else "text"
    for column in columns:
        if column.kind == wanted_kind and column.role in ("input", "prompt", "completion"):
            if table.name.lower().endswith((".csv", ".tsv", ".xlsx")):
                table.report(f"the first line, {abbreviate(filled)}, is a heading; if it is a prompt, add one above it")
            return {column.name: filled[0]}
    return {}


def _find_asked(table: Table, prompt: Column, found: dict[str, str]) -> dict[str, str]:
    """Map the `prompt` column of free speech to the table's name for it, given what `_find_supplied` has `found`."""
    if prompt.kind == "text":
        usual = (name for name in table.profiles if name.casefold() in ("prompt", "sentence", "text"))
        names = [table.options.text or found.get(prompt.name) or next(usual, "")]
    else:
        names = free_speech.columns_of_kind(table, prompt.kind)
    if len(names) != 1 or not names[0]:
        kinds = {"text": "questions", "image": "pictures", "audio": "recordings"}
        remedy = "save a .txt file with one on each line" if prompt.kind == "text" else "choose a folder of them"
        raise InvalidDataError(f"{table.name} has no single column of {kinds[prompt.kind]}", remedy=remedy)
    return {prompt.name: names[0]}


def _refuse_archive(table: Table, view: RowView, sources: dict[str, str]) -> None:
    """Raise ArchiveAsPromptsError if the recordings to transcribe all have a text, or most of them are too long."""
    name = sources.get(view.content_columns[0].name)
    if name is None:
        return
    remedy = "on your own host, pass it as --archive"
    if any(column.name in sources for column in with_role(view.columns, "completion")):
        what = f"{table.name} has a text for its recordings, so nothing is left to answer"
        raise ArchiveAsPromptsError(what, remedy=f"to have people correct the texts {remedy}")
    if 2 * sum("longer than" in each.reason for each in table.profiles[name].faults.values()) >= table.count:
        what = f"{table.name} has recordings that are longer than {audio.MAX_SECONDS} seconds"
        raise ArchiveAsPromptsError(what, remedy=f"cut them into shorter clips or, {remedy}")


def _refuse_blank(name: str, prompts: Prompts) -> None:
    if any(not b"".join(filter(None, items.split(prompts.columns, each).values())).strip() for each in prompts.posted):
        raise InvalidDataError(
            f"{name} has a row without {abbreviate(prompts.names)}", remedy="fill it in or remove it"
        )


def _unbounded(column: Column) -> Column:
    if column.kind == "audio":
        return replace(column, shape=(audio.MAX_SAMPLES,))
    return replace(column, shape=(items.MAX_ITEM_BYTES,)) if column.kind in _TEXT_KINDS else column


def _with_room(column: Column, prompts: Prompts, reference: Sequence[Item]) -> Column:
    """Raise a column's limit, which the reference has set, to what the longest prompt or its answer needs."""
    if column.kind not in (*_TEXT_KINDS, "audio"):
        return column
    (limit,) = column.shape
    if column in prompts.columns and column.kind == "audio":
        needed = max(len(items.parse(prompts.columns, each)[column.name]) for each in prompts.posted)
    elif column in prompts.columns:
        needed = max(len(items.split(prompts.columns, each)[column.name] or b"") for each in prompts.posted)
    elif prompts.view.has_free_speech:
        needed = limit
    elif column.kind == "audio" and prompts.sentences:
        needed = clip_seconds(prompts.sentences) * audio.SAMPLE_RATE
    else:
        # A longer sentence takes longer to read or to translate.
        longest_example = max(len(prompts.prompt_in(item)) for item in reference)
        needed = math.ceil(limit * max(map(len, prompts.posted)) / longest_example)
        if column.kind == "audio":
            needed = min(math.ceil(needed / audio.SAMPLE_RATE), audio.MAX_SECONDS) * audio.SAMPLE_RATE
        elif len(reference) < MIN_REFERENCE:
            needed = max(needed, _LEAST_ANSWER_BYTES)
    return replace(column, shape=(max(limit, needed),))

"""List, add, correct and retire the sentences of a host's collection. None of this needs a chain or a running host.

A sentence is known by its index, and never changes. Correcting one retires it and adds another, so a recording that a
phone sends days later still gets the words that its speaker saw.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

from hydra_node.campaigns.sentences import SentenceFinding, is_too_long, screen_sentences
from hydra_node.collection.entries import Decided, Entry, PromptsChanged
from hydra_node.collection.folder import Collection
from hydra_node.collection.index import Tally, final_index
from hydra_node.collection.review.decisions import correct_items
from hydra_node.collection.state import CollectionState, Upload
from hydra_node.collection.status import statuses, transcript_of
from hydra_node.collection.texts import TextState
from hydra_node.datasets import audio, items
from hydra_node.datasets.columns import Column, abbreviate
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.readers import ReadOptions
from hydra_node.errors import HydraError
from hydra_node.session.session import Session

DEFAULT_DAYS = 7
"""How long a reopened collection takes uploads."""
_RETIRED = "you have corrected or retired, and can offer again from the list of sentences"


@dataclass(frozen=True, slots=True)
class Sentence:
    """A sentence that a collection asks people to read, or a question that it asks them to answer.

    Attributes:
        index: Identifies the sentence for good.
        text: Its words.
        recordings: How many items have it, also through a correction, apart from the withdrawn ones.
        is_retired: Whether it is no longer offered, as after its correction.
    """

    index: int
    text: str
    recordings: int
    is_retired: bool


def has_sentences(collection: Collection) -> bool:
    """Return whether a collection's prompts are single texts, which the functions of this module can change."""
    return [each.kind for each in collection.prompt_columns] == ["text"] and bool(collection.state.prompts)


def list_sentences(collection: Collection) -> list[Sentence]:
    """Return all sentences that a collection has ever offered, by their index."""
    name, state = _column(collection).name, collection.state
    counts = final_index(collection).tally(Tally.PROMPTS)
    rows = ((at, row[name]) for at, row in enumerate(state.prompts) if row)
    return [Sentence(at, text, counts[text], at in state.retired) for at, text in rows]


def add_sentences(session: Session, collection: Collection, source: Sequence[str] | Path, options: ReadOptions) -> int:
    """Offer further sentences, which are typed or in a file as for `--prompts`, and return how many of them are new.

    Blank ones are skipped. Those that the collection has or has had, or that cannot be read aloud in time, are named
    and left out.

    Raises:
        InvalidDataError: None of them can be used.
    """
    from hydra_node.campaigns.prompts import open_prompts
    from hydra_node.protocol.campaigns.row_view import RowView

    column = _column(collection)
    if isinstance(source, Path):
        examples = collection.read_intact(collection.state.examples.rows if collection.state.examples else ())
        read = open_prompts(session, str(source), options, RowView(collection.terms.columns), [*filter(None, examples)])
        source = [read.row(index)[column.name] for index in range(len(read))]
    texts = [each.strip() for each in source if each.strip()]
    # A file that is added again still has the mistakes that were mended, and the sentences that were retired.
    retired = [each.text for each in list_sentences(collection) if each.is_retired]
    is_back = [each is SentenceFinding.COPY for each in screen_sentences([*retired, *texts])[len(retired) :]]
    is_repeated = [each is SentenceFinding.COPY for each in screen_sentences(texts)]
    found = zip(_find_faults(collection, texts), is_back, is_repeated, strict=True)
    faults = [fault or _RETIRED * (back and not repeated) for fault, back, repeated in found]
    for fault, count in Counter(filter(None, faults)).items():
        example = abbreviate([texts[faults.index(fault)]])
        session.note(f"left out sentences that {fault} ({count:,}), such as {example}")
    usable = [text for text, fault in zip(texts, faults, strict=True) if not fault]
    if not usable and {SentenceFinding.COPY, _RETIRED}.isdisjoint(faults):
        raise InvalidDataError(f"all of these sentences {next(iter(faults), 'are blank')}", remedy="write others")
    return len(collection.change_prompts([items.encode([column], {column.name: each}) for each in usable]))


def correct_sentence(collection: Collection, index: int, text: str, *, apply_to_recordings: bool) -> int:
    """Offer `text` in place of the sentence with this index, and return its own index.

    With `apply_to_recordings`, the items that answer the old sentence so far get the new one as a correction.
    """
    column = _column(collection)
    _check_indices(collection, [index])
    text = text.strip()
    [fault] = _find_faults(collection, [text], replaced=index)
    if fault and fault != SentenceFinding.COPY:  # two sentences may become one
        raise InvalidDataError(f"the collection takes no sentences that {fault}", remedy="write another")
    [corrected] = collection.change_prompts([items.encode([column], {column.name: text})], retired=[index])

    def corrections(state: CollectionState) -> list[Entry]:
        changed = (_corrected(state, each, index, column.name, text) for each in collection.uploads() if each.rows)
        return [each for each in changed if each]

    if apply_to_recordings:
        collection.record(corrections)
    return corrected


def retire_sentences(collection: Collection, indices: Iterable[int]) -> None:
    """Stop offering the sentences with these indices. Their recordings stay, and phones can still send theirs."""
    collection.change_prompts(retired=_check_indices(collection, indices))


def restore_sentences(collection: Collection, indices: Iterable[int]) -> None:
    """Offer the retired sentences with these indices again."""
    wanted = _check_indices(collection, indices)
    collection.record(lambda state: [PromptsChanged(restored=tuple(wanted))] if state.retired & {*wanted} else [])


def _column(collection: Collection) -> Column:
    if not has_sentences(collection):
        raise HydraError(f"collection {collection.number} has no sentences", remedy="see: hydra-node collection list")
    return collection.prompt_columns[0]


def _check_indices(collection: Collection, indices: Iterable[int]) -> list[int]:
    chosen = sorted(set(map(int, indices)))
    for index in chosen:
        if not 0 <= index < len(collection.state.prompts):
            remedy = f"see: hydra-node collection sentences {collection.number}"
            raise HydraError(f"collection {collection.number} has no sentence {index}", remedy=remedy)
    return chosen


def _find_faults(collection: Collection, texts: Sequence[str], replaced: int | None = None) -> list[str]:
    """Return why each text cannot join a collection's sentences, in words that follow "sentences that", or ""."""
    column = collection.prompt_columns[0]
    offered = [each.text for each in list_sentences(collection) if not each.is_retired and each.index != replaced]
    limits = [each.shape[0] / audio.SAMPLE_RATE for each in collection.terms.columns if each.kind == "audio"]
    seconds = limits[0] if limits and column.role == "completion" else None
    findings = screen_sentences([*offered, *texts])[len(offered) :]

    def fault(text: str, finding: SentenceFinding | None) -> str:
        if len(text.encode()) > column.shape[0]:
            return f"have more than {column.shape[0]:,} bytes"
        if finding in (SentenceFinding.NO_LETTERS, SentenceFinding.COPY):
            return finding
        return f"take a slow reader more than {seconds:g} s" if seconds and is_too_long(text, seconds) else ""

    return list(map(fault, texts, findings, strict=True))


def _corrected(state: CollectionState, upload: Upload, index: int, column: str, text: str) -> Decided | None:
    """Return an upload's decisions with `text` for each answer to a sentence, or None if it has no such answer.

    An item that has its own correction, or a listener's text, keeps that, since somebody has listened to it.
    """
    prompt = state.prompts[index]
    assert prompt is not None
    rows = {place: each.row for place, each in enumerate(statuses(state, upload, ended=())) if each.row}
    # A correction would release a withheld item, to which the sponsor has not listened.
    withheld = (TextState.DISPUTED, TextState.WITHHELD)
    heard = (place for place in rows if transcript_of(state, rows[place], None).state in withheld)
    places = {place for place, row in rows.items() if row[column] == prompt[column] != text}.difference(heard)
    return correct_items(state, upload, column, dict.fromkeys(places, text)) if places else None

"""Campaigns for people who do not read: they answer a question, describe a picture, or repeat what they hear.

An item has the prompt and the recording, and no transcript. So no job can take a question for what was said. The
answers get their texts from the people on the host's page; see `collection.texts`.
"""

from collections.abc import Sequence
from pathlib import Path

from msgspec.structs import replace

from hydra_node.datasets import audio, items
from hydra_node.datasets.columns import Column
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.items import Item
from hydra_node.datasets.readers import column_names, column_roles
from hydra_node.datasets.readers.parsing.archives import explain_read_errors
from hydra_node.datasets.readers.table import Table
from hydra_node.protocol.campaigns.row_view import RowView
from hydra_node.protocol.campaigns.table_conversion import table_to_items

PICTURE_SIDE = 384
"""The pixels on the longer side of a picture that people describe. Every answer repeats them on its way to scoring."""
USUAL_ANSWER_SECONDS = 12
_PAUSE_SECONDS = 1.5  # around the repetition of a spoken prompt
_ANSWER = Column("audio", "audio", shape=(audio.MAX_SAMPLES,))
QUESTIONS = RowView((Column("question", "text", "prompt", shape=(1000,)), _ANSWER))
PICTURES = RowView((Column("picture", "image", "prompt", shape=(PICTURE_SIDE, PICTURE_SIDE, 3)), _ANSWER))
SPOKEN_PROMPTS = RowView((Column("spoken_prompt", "audio", "prompt", shape=(audio.MAX_SAMPLES,)), _ANSWER))
_QUESTION_MARKS = ("?", "？", "؟", "፧")


def view_of_prompts(table: Table) -> RowView | None:
    """Return the columns of a campaign whose prompts are the recordings or pictures in a table, if it has either."""
    return SPOKEN_PROMPTS if columns_of_kind(table, "audio") else PICTURES if columns_of_kind(table, "image") else None


def read_examples(table: Table, *, has_questions: bool) -> tuple[RowView, list[tuple[str, Item]]] | None:
    """Read a sponsor's examples if they are recordings that each answer a prompt, and return None if they are not.

    Args:
        table: The examples.
        has_questions: Whether the sponsor has said that the prompts are questions to answer aloud.

    Returns:
        The campaign's columns, and each example after its place in the table.

    Raises:
        InvalidDataError: It is unclear which of two recordings is the prompt, or a row does not fit.
    """
    recordings, pictures = columns_of_kind(table, "audio"), columns_of_kind(table, "image")
    has_transcript = bool(table.options.completion or column_roles.find_transcript(table.profiles))
    asked = [name for name in table.profiles if column_names.matches("questions?" + "|prompts?" * has_questions, name)]
    if len(recordings) == 2:
        view, asked = SPOKEN_PROMPTS, [name for name in recordings if "prompt" in name.lower() or name in asked]
        if len(asked) != 1:
            what = f"{table.name}: cannot tell which recording is the prompt ({', '.join(recordings)})"
            raise InvalidDataError(what, remedy="call its column prompt_audio, or pass --drop with its name")
    elif len(recordings) == 1 and pictures and not has_transcript:
        view, asked = PICTURES, pictures
    elif len(recordings) == 1 and asked and (has_questions or not has_transcript):
        view = QUESTIONS
    else:
        return None
    [answer] = (name for name in recordings if name != asked[0])
    prompt, _ = view.columns
    return view, table_to_items(table, [replace(prompt, name=asked[0]), replace(_ANSWER, name=answer)])


def read_bare_recordings(source: str) -> list[Item]:
    """Return the spoken prompts in a recording, or in a folder that has only recordings. Other data gives none."""
    path = Path(source).expanduser()
    below = (each for each in sorted(path.rglob("*")) if each.is_file() and not each.name.startswith("."))
    files = list(below) if path.is_dir() else [path]
    if not all(each.suffix.lower() in audio.SUFFIXES for each in files):
        return []
    prompt, _ = SPOKEN_PROMPTS.columns
    found = []
    for file in files:
        with explain_read_errors(file.name), file.open("rb") as opened:
            try:
                found.append(items.encode([prompt], {prompt.name: audio.decode(opened)}))
            except InvalidDataError as error:
                remedy = "replace or remove it; to have people write down long recordings, pass them as --archive"
                raise InvalidDataError(f"{file.name}: {error.what}", remedy=remedy) from error
    return found


def answer_seconds(view: RowView, prompts: Sequence[Item]) -> float:
    """Estimate the mean length of the answers to some prompts. A spoken one is assumed to be repeated."""
    if view.columns[0].kind != "audio":
        return USUAL_ANSWER_SECONDS
    return _PAUSE_SECONDS + sum(map(len, prompts)) / len(prompts) / (2 * audio.SAMPLE_RATE)


def are_questions(sentences: Sequence[str]) -> bool:
    """Return whether nearly all of some sentences end with a question mark."""
    return sum(each.rstrip().endswith(_QUESTION_MARKS) for each in sentences) > 0.8 * len(sentences)


def columns_of_kind(table: Table, kind: str) -> list[str]:
    """Return the names of a table's columns of recordings ("audio") or of pictures ("image")."""
    return [name for name, profile in table.profiles.items() if profile.kind == kind]

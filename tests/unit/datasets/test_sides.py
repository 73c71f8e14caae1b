"""A job that continues a model is not scored on rows that the model has learned."""

import pytest

from hydra_node.datasets import items, sharded
from hydra_node.datasets.columns import Column
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.sides import SIDES_FILE, Sides, load_sides
from hydra_node.datasets.splitting import describe_split, split_dataset
from tests.support.collections import SPEECH, recording
from tests.support.ipfs.datasets import Memory

COLUMNS = (*SPEECH, Column("speaker_id", "text", "unused"))


def split_of(rows, earlier=None, columns=COLUMNS):
    ipfs = Memory()
    data = sharded.open_dataset(ipfs, sharded.write(ipfs, columns, rows, license_name="none"))
    split = split_dataset(data, None, earlier=earlier)
    return split, *({rows[at]["text"] for at in part} for part in (split.training, split.validation))


def read_by(people):
    texts = [(f"p{person}", f"p{person} reads sentence {number}") for person in people for number in range(30)]
    return [items.parse(SPEECH, recording(text)) | {"speaker_id": person} for person, text in texts]


def test_once_the_held_out_speakers_have_withdrawn_nothing_is_held_out():
    rows = read_by(range(12))
    first, trained, held_out = split_of(rows)
    voices = {text.split()[0] for text in held_out}
    rest = [row for row in rows if row["speaker_id"] not in voices]
    assert split_of(rest)[2] & trained

    second, trained_again, scored = split_of(rest, first.sides)
    assert not scored and trained_again == trained
    assert "holding out no row" in describe_split(second, 0)[0]

    # A third job, with new voices, is scored on some of those, and still on nothing that the first has learned.
    third, trained_last, scored = split_of(rest + read_by(range(12, 60)), second.sides)
    assert scored and not scored & trained and not scored & trained_last
    assert third.speakers == len({text.split()[0] for text in scored})


@pytest.mark.parametrize("people", [3, 6, 12])
def test_whoever_withdraws_no_learned_row_is_scored_and_no_held_out_voice_is_trained_on(people):
    rows = read_by(range(people))
    first, trained, held_out = split_of(rows)
    for person in range(people):
        rest = [row for row in rows if row["speaker_id"] != f"p{person}"]
        second, trained_again, scored = split_of(rest, first.sides)
        assert not scored & trained and scored >= held_out & {row["text"] for row in rest}
        voices = [{text.split()[0] for text in part} for part in (trained_again, scored)]
        assert second.speakers == (0 if voices[0] & voices[1] else len(voices[1]))


def test_few_texts_keep_their_sides():
    columns, rows = (Column("text", "text"),), [{"text": f"text {number}"} for number in range(12)]
    first, trained, held_out = split_of(rows, columns=columns)
    rest = [row for row in rows if row["text"] not in held_out]
    assert split_of(rest, columns=columns)[2] & trained and not split_of(rest, first.sides, columns)[2]
    assert split_of(rows, first.sides, columns)[1:] == (trained, held_out)


def test_sides_are_kept_in_a_models_folder(tmp_path):
    assert load_sides(tmp_path) == Sides()
    sides = split_of(read_by(range(2)))[0].sides
    sides.save(tmp_path)
    assert load_sides(tmp_path) == sides
    (tmp_path / SIDES_FILE).write_bytes(b"\x82")
    with pytest.raises(InvalidDataError, match="cannot read"):
        load_sides(tmp_path)

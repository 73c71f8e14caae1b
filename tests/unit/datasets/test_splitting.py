"""Whether a row is held out follows from its content, so that the scores of two jobs can be compared."""

from collections.abc import Collection, Sequence

import numpy as np
import pytest

from hydra_node.datasets import sharded
from hydra_node.datasets.columns import Column, Row
from hydra_node.datasets.splitting import (
    Split,
    describe_split,
    is_test_sentence,
    split_by_keys,
    split_dataset,
    split_for_publishing,
)
from hydra_node.protocol.campaigns.prompt_assignment import ANSWERED, PromptAssignment, most_needed_prompts
from tests.support.ipfs.datasets import Memory, create, write_files

SPEECH = (Column("audio", "audio"), Column("text", "text", "completion"), Column("client_id", "text", "unused"))


def split_rows(columns: Sequence[Column], rows: list[Row]) -> Split:
    ipfs = Memory()
    return split_dataset(sharded.open_dataset(ipfs, sharded.write(ipfs, columns, rows, license_name="none")), None)


def recordings(pairs: Sequence[tuple[int, int]]) -> list[Row]:
    """Return a different clip for each pair of a speaker and a sentence."""
    return [
        {"audio": np.full(160, row, np.int16), "text": f"Sentence {sentence}.", "client_id": f"voice {speaker}"}
        for row, (speaker, sentence) in enumerate(pairs)
    ]


@pytest.mark.parametrize(
    ("header", "line"),
    [
        ("text,label", lambda n: f"this is what person {n} wrote about it,{'ab'[n % 2]}"),
        ("size,town,label", lambda n: f"{n * n / 7},town {n // 100},{'ab'[n % 2]}"),
        ("size,children,note,label", lambda n: f"{n / 7},{n % 5 if n < 200 else '5+'},{'x' * (n > 300)},{'ab'[n % 2]}"),
        ("prompt,completion", lambda n: f"what is {n} and one?,it is {n + 1}"),
    ],
    ids=["texts", "table", "changing columns", "prompts"],
)
def test_adding_and_shuffling_rows_moves_no_old_row(tmp_path, header, line) -> None:
    def held_out(numbers: list[int]) -> set[int]:
        data, _ = create(write_files(tmp_path, {"rows.csv": "\n".join([header, *map(line, numbers)])}))
        split = split_dataset(data, None)
        assert not split.caveat
        return {numbers[row] for row in split.validation}

    before = held_out(list(range(200)))
    after = held_out(np.random.default_rng(0).permutation(900).tolist())
    assert 10 <= len(before) <= 30 and before == {number for number in after if number < 200}


def test_texts_that_differ_in_case_or_spacing_stay_together() -> None:
    texts = [spelling for n in range(100) for spelling in (f"Caf\u00e9 {n}", f"cafe\u0301  {n} ")]
    split = split_rows([Column("text", "text")], [{"text": each} for each in texts])
    assert len(split.validation) and set(split.validation // 2).isdisjoint(split.training // 2)


def test_a_few_rows_get_a_validation_row_and_say_that_it_may_move() -> None:
    splits = [split_rows([Column("x", "number")], [{"x": 9.0 * size + n} for n in range(size)]) for size in range(2, 9)]
    assert all(len(each.validation) and len(each.training) for each in splits)
    assert any("cannot be compared" in each.caveat for each in splits)


@pytest.mark.parametrize("sentences", [100, 1200], ids=["shared sentences", "own sentences"])
def test_speech_is_scored_on_other_speakers_and_other_sentences(sentences: int) -> None:
    pairs = np.array([(row // 40, row % sentences) for row in range(1200)])
    split = split_rows(SPEECH, recordings(pairs.tolist()))
    trained, scored = pairs[split.training], pairs[split.validation]
    assert split.speakers == len(set(scored[:, 0])) > 0
    assert set(scored[:, 0]).isdisjoint(trained[:, 0]) and set(scored[:, 1]).isdisjoint(trained[:, 1])
    assert len(trained) > 0.7 * len(pairs)
    if len(trained) + len(scored) < len(pairs):
        assert "not training on" in describe_split(split, len(scored))[-1]


def test_one_speaker_is_scored_on_other_sentences_with_a_warning() -> None:
    split = split_rows(SPEECH, recordings([(1, row // 2) for row in range(200)]))
    assert len(split.validation) and set(split.validation // 2).isdisjoint(split.training // 2)
    assert not split.speakers and "new voices will do worse" in split.caveat


def test_every_word_of_a_closed_set_is_trained_on() -> None:
    split = split_rows(SPEECH, recordings([(row // 50, row % 10) for row in range(300)]))
    assert set(split.training % 10) == set(range(10)) and set(split.validation // 50).isdisjoint(split.training // 50)
    assert "sentences were also trained on" in split.caveat


def test_a_contributor_cannot_craft_rows_that_fill_the_validation_split() -> None:
    random = np.random.default_rng(0)
    honest = random.integers(2**64, size=910, dtype=np.uint64)
    crafted = random.integers(2**60, size=90, dtype=np.uint64)
    split = split_by_keys(np.concatenate([honest, crafted]), None)
    assert np.mean(split.validation >= len(honest)) < 0.2 and "cannot be compared" in split.caveat


def read_in_a_campaign(people: int, sentences: int, clips: int, absent: Collection[int] = ()) -> np.ndarray:
    """Return the speaker and the sentence (clips, 2) of what a group reads, who take turns with five prompts each."""
    test_indices = {each for each in range(sentences) if is_test_sentence(f"Sentence {each}.")}
    has_read = np.zeros((people, sentences), bool)
    for _ in range(clips // people // 5):
        for person in set(range(people)).difference(absent):
            counts = (2 * has_read.sum(axis=0)).clip(max=ANSWERED - 1)
            own = np.where(has_read[person], ANSWERED, counts).astype(np.uint8).tobytes()
            has_read[
                person, most_needed_prompts(own, PromptAssignment.of_invitation(person, people), 5, (), test_indices)
            ] = True
    return np.argwhere(has_read)


def splits_of(pairs: np.ndarray) -> tuple[Split, Split]:
    """Return the split of a job and that of an export, after checking that the latter shares nothing."""
    ipfs = Memory()
    data = sharded.open_dataset(ipfs, sharded.write(ipfs, SPEECH, recordings(pairs.tolist()), license_name="none"))
    published = split_for_publishing(data)
    trained, tested = pairs[published.training], pairs[published.validation]
    assert set(trained[:, 0]).isdisjoint(tested[:, 0]) and set(trained[:, 1]).isdisjoint(tested[:, 1])
    return split_dataset(data, None), published


@pytest.mark.parametrize(
    ("people", "sentences", "most_unused"), [(30, 3000, 0), (30, 200, 0.02), (30, 50, 0.1), (60, 100, 0.02)]
)
def test_a_campaigns_recordings_are_split_with_little_waste(people: int, sentences: int, most_unused: float) -> None:
    pairs = read_in_a_campaign(people, sentences, 600)
    job, published = splits_of(pairs)
    assert np.array_equal(job.training, published.training) and np.array_equal(job.validation, published.validation)
    assert job.speakers == people // 10 and not job.caveat
    assert len(job.training) == 540 and len(job.training) + len(job.validation) >= (1 - most_unused) * 600
    readings = np.bincount(pairs[:, 1], minlength=sentences)
    assert readings.max() <= 2 * np.ceil(600 / sentences)
    assert readings.min() > 0 or sentences > 600


@pytest.mark.parametrize(("people", "absent"), [(2, ()), (3, ()), (8, (4,))], ids=["two", "three", "no test speaker"])
def test_a_group_without_a_test_speaker_can_still_publish_a_test_split(people: int, absent: tuple[int, ...]) -> None:
    pairs = read_in_a_campaign(people, 60, 240, absent)
    _, published = splits_of(pairs)
    assert len(published.validation) and len(published.training) > 0.4 * len(pairs)
    assert absent or len(set(pairs[:, 1])) == 60


def test_one_speaker_publishes_no_test_split() -> None:
    _, published = splits_of(np.array([(1, sentence) for sentence in range(50)]))
    assert len(published.training) == 50


def test_reading_only_test_sentences_does_not_make_a_stranger_the_test_speaker() -> None:
    crafted = [(99, each) for each in range(1000, 1600) if is_test_sentence(f"Sentence {each}.")]
    pairs = np.array([*((row // 20, row) for row in range(600)), *crafted])
    job, _ = splits_of(pairs)
    assert set(pairs[job.validation, 0]) != {99}


def test_an_archive_moves_no_read_sentence_and_no_accepted_draft_is_held_out() -> None:
    read = recordings(read_in_a_campaign(30, 200, 900).tolist())
    columns = (*SPEECH, Column("source_recording", "text", "unused"), Column("accepted_draft", "text", "unused"))
    archive = [
        {"audio": np.full(161, row, np.int16), "text": f"Part {row}.", "client_id": None}
        | {"source_recording": f"story {row // 20}", "accepted_draft": "yes" if row % 2 else None}
        for row in range(600)
    ]
    rows = [each | {"source_recording": None, "accepted_draft": None} for each in read] + archive

    before, after = split_rows(SPEECH, read), split_rows(columns, rows)

    assert set(before.validation) == {each for each in after.validation if each < len(read)}
    tested, trained = ([rows[at] for at in part if at >= len(read)] for part in (after.validation, after.training))
    assert tested and not any(each["accepted_draft"] for each in tested)
    assert sum(bool(each["accepted_draft"]) for each in trained) > 200
    assert {each["source_recording"] for each in tested}.isdisjoint(each["source_recording"] for each in trained)

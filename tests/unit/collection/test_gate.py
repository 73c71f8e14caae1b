"""One gate decides what enters a dataset, whether it was uploaded, typed, corrected, restored or undone."""

import csv
import io
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from hydra_node import Client, Config
from hydra_node.campaigns import editing, intake
from hydra_node.collection import parts
from hydra_node.collection.entries import Assessed, ItemFindings, Items, Submitted
from hydra_node.collection.index import final_index, index_of
from hydra_node.collection.review.submissions import Review
from hydra_node.collection.selection import count_withdrawn
from hydra_node.collection.texts import ORGANIZER, TextState
from hydra_node.datasets.readers import ReadOptions
from hydra_node.protocol.campaigns.scores import Scores
from tests.support.collections import add_archive, create, give, give_all, offer
from tests.support.reviews import select

ADA, NUMBER = "0x" + "a" * 40, "call me on +234 803 123 4567"


@pytest.fixture
def collection(tmp_path):
    return create(tmp_path / "home/host", prompted=("text",))


@pytest.fixture
def download(tmp_path):
    def rows():
        out = tmp_path / f"out-{len(list(tmp_path.iterdir()))}"
        Client(Config(home=tmp_path / "home"), confirm=lambda _: True).dataset("campaign:1").export(out)
        tables = (csv.DictReader(each.read_text("utf-8").splitlines()) for each in out.glob("*/metadata.csv"))
        return {row["text"]: row["review_result"] for table in tables for row in table}

    return rows


def heard(collection, sentence, **texts):
    """Store a reading of a sentence and listeners' texts of it, and return its clip and its number in the review."""
    upload, _ = give(collection, sentence, ADA)
    parts.write_texts(collection, upload.rows[0]["audio"], texts)
    return upload.rows[0]["audio"], Review(final_index(collection)).submissions()[-1].number


def test_the_review_and_the_download_have_a_listeners_words_and_say_whose_they_are(collection, download):
    _, number = heard(collection, "good morning", eve="=2+2 is four")
    [item] = Review(final_index(collection)).items(number)
    assert (item.row["text"], item.check.result) == ("=2+2 is four", "corrected_by_listener")
    assert download() == {"'=2+2 is four": "corrected_by_listener"}


def test_a_typed_phone_number_waits_for_the_organizer(collection, download):
    give(collection, "good evening", ADA)
    corrected, number = heard(collection, "good morning", eve=NUMBER)
    harmless, private = add_archive(collection, 2)
    parts.write_texts(collection, harmless, {"eve": "good night"})
    parts.write_texts(collection, private, {"eve": NUMBER})
    assert download().keys() == {"good evening", "good night"}
    assert [each.transcript.state for each in parts.list_parts(collection.state)][1:] == [TextState.WITHHELD] * 2
    review = Review(final_index(collection))
    assert [(each.state, each.flags) for each in review.items(number)] == [("withheld", ("phone number",))]

    review.restore(number, [0])
    parts.write_texts(collection, private, {ORGANIZER: NUMBER})
    assert download().keys() == {"good evening", "good night", "good morning", NUMBER}
    assert parts.find_part(collection.state, corrected)[1].transcript.text == "good morning"


@pytest.mark.parametrize("text", ["xxx", "[laughs]", "...", ""])
def test_one_listeners_text_without_words_drops_nothing(collection, download, text):
    heard(collection, "good morning", eve=text)
    assert download().keys() == {"good morning"}


def test_the_organizers_last_word_holds_on_either_page(collection):
    clip, number = heard(collection, "good morning", eve="good mourning", bola="hood morning")
    review = Review(final_index(collection))

    def shown():
        [item], [part] = review.items(number), parts.list_parts(collection.state)
        assert part.transcript.text == (item.row["text"] if item.state == "kept" else "")
        return item.state, item.row["text"]

    assert shown() == ("withheld", "good morning")
    for decide, outcome in [
        (lambda: review.correct(number, 0, "one"), ("kept", "one")),
        (lambda: parts.write_texts(collection, clip, {ORGANIZER: "two"}), ("kept", "two")),
        (lambda: review.correct(number, 0, "good morning"), ("kept", "good morning")),
        (lambda: parts.write_texts(collection, clip, {ORGANIZER: ""}), ("dropped", "good morning")),
        (lambda: review.restore(number, [0]), ("kept", "good morning")),
    ]:
        decide()
        assert shown() == outcome


@pytest.mark.parametrize("was_checked", [False, True])
def test_an_item_that_is_brought_back_unchecked_waits_for_the_organizer(collection, download, was_checked):
    give(collection, "good morning", ADA)
    give(collection, "junk", ADA)
    if was_checked:
        collection.record(lambda _: [Assessed(upload=2, items=(ItemFindings(advice=""),), is_checked=True)])
    collection.withdraw([2])
    collection.close()
    collection.undo_withdrawal(2)
    assert ("junk" in download()) == was_checked
    review = Review(final_index(collection))
    review.restore(review.submissions()[-1].number, [0])
    assert "junk" in download()


def test_withdrawing_one_item_lets_no_other_skip_its_check(collection):
    give_all(collection, ["good morning", "junk"], ADA)
    collection.withdraw_items(1, [0])
    assert Review(index_of(collection, frozenset())).items() == []


def test_only_what_is_withdrawn_now_is_reported(collection):
    give_all(collection, "abc", ADA)
    collection.close()
    collection.withdraw_items(1, [0])
    collection.withdraw_items(2, [0])
    assert count_withdrawn(collection.state) == (2, 1)
    collection.undo_withdrawal(1)
    assert count_withdrawn(collection.state) == (1, 1)


@pytest.mark.parametrize("is_of_0_7", [False, True])
def test_a_recording_has_its_length_before_any_validator_has_seen_it(collection, is_of_0_7):
    upload, _ = give_all(collection, "ab", ADA)
    if is_of_0_7:
        collection.record(lambda _: [Items(upload=1, rows=upload.rows), replace(upload.received, seconds=())])
    assert [each.kept_seconds for each in Review(final_index(collection)).people()] == [0.1]


def test_a_corrected_sentence_has_the_recordings_that_got_its_words(collection):
    offer(collection, "teh cat")
    give(collection, "teh cat")
    editing.correct_sentence(collection, 0, "the cta", apply_to_recordings=True)
    assert [each.recordings for each in editing.list_sentences(collection)] == [0, 1]


def test_adding_the_first_sentences_again_brings_back_no_mistake(collection):
    first = ["teh cat", "a dog", "a rude word"]
    offer(collection, *first)
    editing.correct_sentence(collection, 0, "the cat", apply_to_recordings=False)
    editing.retire_sentences(collection, [2])
    assert editing.add_sentences(session := Mock(), collection, [*first, "a bird"], ReadOptions()) == 1
    offered = [each.text for each in editing.list_sentences(collection) if not each.is_retired]
    assert offered == ["a dog", "the cat", "a bird"] and "corrected or retired" in str(session.note.call_args_list)


@pytest.mark.parametrize("separator", ",;")
@pytest.mark.parametrize("text", ["a;=1+1;", 'a;"=1+1', "@a;+b;-c", "a,=1"])
def test_no_cell_of_a_table_is_a_formula_under_either_separator(collection, text, separator):
    parts.write_texts(collection, *add_archive(collection, 1), {"eve": text})
    table = io.StringIO(parts.to_csv(parts.list_parts(collection.state)).decode("utf-8-sig"))
    assert not any(cell.startswith((*"=+-@",)) for row in csv.reader(table, delimiter=separator) for cell in row)


def test_a_mark_does_not_hide_a_number(collection):
    _, number = heard(collection, "good morning", eve="card 4111 1111 [pause] 1111 1111")
    assert [each.state for each in Review(final_index(collection)).items(number)] == ["withheld"]


@pytest.mark.parametrize("is_undone", [False, True])
def test_a_withdrawal_is_no_way_around_the_final_scores(collection, is_undone):
    give_all(collection, ["a copy", "fine", "spare"], ADA)
    checked = Assessed(upload=1, items=(ItemFindings(advice=""),) * 3, is_checked=True)
    collection.record(lambda _: [Submitted(upload=1, submission=2**32 + 1), checked])
    collection.close()
    collection.withdraw_items(1, [0, 1, 2] if is_undone else [2])
    review = Review(final_index(collection))
    assert len(review.items()) == (0 if is_undone else 2)
    scored = {
        "id": 2**32 + 1,
        "contributor": ADA,
        "buckets": b"\0\1\1",
        "reasons": b"\1\0\0",
        "fault": "",
        "amount": "2",
    }
    intake.take_scores(collection, 1, Scores.read({"rule": "", "reasons": ["", "duplicate"], "submissions": [scored]}))
    if is_undone:
        collection.undo_withdrawal(1)
    assert [(each.state, each.reason) for each in review.items()][:2] == [("rejected", "duplicate"), ("kept", "")]


@pytest.mark.parametrize("was_accepted", [True, False])
@pytest.mark.parametrize("is_final", [True, False])
def test_withdrawing_one_item_costs_no_other_its_acceptance(collection, download, was_accepted, is_final):
    def check(upload, *advice):
        checked = Assessed(upload=upload, items=tuple(ItemFindings(advice=each) for each in advice), is_checked=True)
        collection.record(lambda _: [Submitted(upload=upload, submission=2**32 + upload), checked])

    give_all(collection, ["a copy", "fine", "spare"], ADA)
    check(1, "near-duplicate", "" if was_accepted else "poor-submission", "")
    collection.withdraw_items(1, [2])
    check(2, "near-duplicate", "poor-submission")
    if is_final:
        scored = {
            "id": 2**32 + 2,
            "contributor": ADA,
            "buckets": b"\0\0",
            "reasons": b"\1\2",
            "fault": "",
            "amount": "0",
        }
        reasons = ["", "near-duplicate", "poor-submission"]
        intake.take_scores(collection, 1, Scores.read({"rule": "", "reasons": reasons, "submissions": [scored]}))
    states = [each.state for each in Review(final_index(collection)).items()]
    assert states == ["rejected", "kept" if was_accepted else "rejected"]
    assert not was_accepted or list(download()) == ["fine"]


def test_only_the_sponsor_changes_a_datasets_identity(collection):
    give_all(collection, "abc", ADA)
    give(collection, "d", ADA)
    collection.record(lambda _: [Assessed(upload=2, items=(ItemFindings(advice=""),), is_checked=True)])
    collection.close()
    index = final_index(collection)
    before = select(index)[0].selection
    for change in (
        lambda: collection.withdraw([2]),
        lambda: collection.undo_withdrawal(2),
        lambda: collection.withdraw_items(1, [0]),
    ):
        change()
        assert select(index)[0].selection == before
    Review(index).drop(Review(index).submissions()[-1].number, [0])
    assert select(index)[0].selection != before

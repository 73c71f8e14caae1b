"""Sentences change, single items are withdrawn and brought back, and a copy merges without undoing anything."""

import shutil
import time
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from hydra_node.campaigns import editing
from hydra_node.collection import copies
from hydra_node.collection.entries import (
    Assessed,
    ClipVote,
    Decided,
    Decision,
    ItemFindings,
    Items,
    Round,
    Submitted,
    VoteCast,
    Voted,
)
from hydra_node.collection.folder import MAX_UNDOS, SET_ASIDE_SECONDS, CollectionClosedError, Collections
from hydra_node.collection.index import index_of
from hydra_node.collection.review.submissions import Review
from hydra_node.datasets.campaign_manifest import Correction
from hydra_node.datasets.readers import ReadOptions
from hydra_node.errors import HydraError
from tests.support.collections import contents, create, give, give_all, holds, offer, recording, want


@pytest.fixture
def collection(tmp_path):
    return create(tmp_path / "host", prompted=("text",))


def copy_of(collection, folder, on_damage=pytest.fail):
    for name, data in copies.contents(collection, on_damage):
        (folder / "collections/1" / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / "collections/1" / name).write_bytes(data)
    return Collections(folder).get(1)


def decide(collection, number, *decisions):
    collection.record(lambda _: [Decided(upload=number, items=decisions)])


def offered(collection):
    return [each.text for each in editing.list_sentences(collection) if not each.is_retired]


def test_a_corrected_sentence_gets_a_new_index_and_its_recordings_keep_what_was_read(collection):
    offer(collection, "teh cat", "a dog")
    give(collection, "teh cat")
    assert editing.correct_sentence(collection, 0, " the cat ", apply_to_recordings=False) == 2
    assert editing.list_sentences(collection)[0] == editing.Sentence(0, "teh cat", recordings=1, is_retired=True)
    assert offered(collection) == ["a dog", "the cat"] and collection.uploads()[0].decided is None
    assert editing.correct_sentence(collection, 2, "teh cat", apply_to_recordings=False) == 0
    assert offered(collection) == ["teh cat", "a dog"]


def test_a_correction_of_recordings_follows_later_ones_and_spares_a_listeners_own(collection):
    offer(collection, "teh cat")
    give_all(collection, ["teh cat", "a dog"])
    give(collection, "teh cat", "bola")
    own = Decision(0, corrections=(Correction("text", "teh cat", "a cat"),))
    decide(collection, 2, own)
    index = editing.correct_sentence(collection, 0, "the cta", apply_to_recordings=True)
    editing.correct_sentence(collection, index, "the cat", apply_to_recordings=True)
    first, second = collection.uploads()
    assert first.decided.items == (Decision(0, corrections=(Correction("text", "teh cat", "the cat"),)),)
    assert second.decided.items == (own,)


def test_added_sentences_are_screened_like_the_first_ones(collection):
    offer(collection, "a dog")
    session, texts = Mock(), ["A dog!", "new one", "new one", "", "123", "word " * 19, "x" * 100]
    assert editing.add_sentences(session, collection, texts, ReadOptions()) == 1
    assert offered(collection) == ["a dog", "new one"]
    notes = "\n".join(call.args[0] for call in session.note.call_args_list)
    assert all(each in notes for each in ("repeat an earlier one (2)", "no letters", "more than 5 s", "99 bytes"))
    with pytest.raises(HydraError, match="have no letters"):
        editing.add_sentences(session, collection, ["123"], ReadOptions())
    with pytest.raises(HydraError, match="no sentence 7"):
        editing.retire_sentences(collection, [0, 7])


def test_one_item_is_withdrawn_and_brought_back_with_its_review(collection, tmp_path):
    _, found = give_all(collection, ["first words", "second words", "third words"])
    decide(collection, 1, Decision(1, "cut_off"), Decision(2, corrections=(Correction("text", "third words", "3"),)))
    scores = tuple(ItemFindings(score=each) for each in (0, 30, 40))
    votes = Voted(upload=1, votes=(ClipVote(1, "bola", "keep"),))
    collection.record(lambda _: [votes, Assessed(upload=1, items=scores, is_checked=True, paid_wei="9")])

    rest = collection.withdraw_items(1, [1])
    assert contents(collection) == [found[0], found[2]] and not holds(collection.path, "second words")
    assert [each.item for each in rest.decided.items] == [1] and rest.voted.votes == ()
    assert rest.assessed.items == (scores[0], scores[2]) and not rest.needs_campaign, "it is not paid twice"
    assert len(list(collection.path.rglob("*.flac"))) == 2

    back = collection.undo_withdrawal(1)
    assert contents(collection) == [found[0], found[2], found[1]]
    assert back.decided.items == (Decision(0, "cut_off"),) and back.voted.votes == (ClipVote(0, "bola", "keep"),)
    with pytest.raises(HydraError, match="no longer be undone"):
        collection.undo_withdrawal(1)


@pytest.mark.parametrize("erase", ["after seven days", "on the organizer's order"])
def test_an_erased_item_cannot_be_brought_back(collection, tmp_path, erase):
    give(collection, "secret words")
    collection.withdraw([1])
    assert collection.undo_until(collection.uploads()[0]) > time.time() + SET_ASIDE_SECONDS - 60
    collection.tidy(time.time() + SET_ASIDE_SECONDS) if erase == "after seven days" else collection.erase_withdrawn()
    assert not holds(tmp_path, "secret words") and not list(tmp_path.rglob("*.flac"))
    with pytest.raises(HydraError, match="no longer be undone"):
        collection.undo_withdrawal(1)


def test_a_planned_campaign_reopens_a_collection(collection):
    collection.close()
    with pytest.raises(CollectionClosedError):
        give(collection, "a")
    want(collection, 9)
    assert give(collection, "a")[0].number == 1 and collection.state.items_wanted == 9


def test_an_older_copy_undoes_nothing_and_mends_a_damaged_file(collection, tmp_path):
    for text in ("kept", "withdrawn later"):
        give(collection, text)
    decide(collection, 1, Decision(0, "other"))
    copy = copy_of(collection, tmp_path / "copy")
    decide(collection, 1, Decision(0, "keep"))
    collection.withdraw([2])
    collection.close()
    (collection.path / collection.uploads()[0].rows[0]["audio"]).write_bytes(b"damaged")
    entries = collection.state.entries
    copies.merge(collection, copy)
    assert contents(collection) == [recording("kept")] and not holds(collection.path, "withdrawn later")
    assert collection.state.entries == entries and len(list(collection.path.rglob("*.flac"))) == 1


def test_a_newer_copy_adds_its_uploads_decisions_sentences_and_withdrawals(collection, tmp_path):
    offer(collection, "one")
    for text in ("one", "withdrawn there"):
        give(collection, text)
    decide(collection, 1, Decision(0, "other"))
    shutil.copytree(tmp_path / "host", tmp_path / "there")
    there = Collections(tmp_path / "there").get(1)
    give(collection, "only here")
    give(there, "only there")
    decide(there, 1, Decision(0, "keep"))
    decide(there, 3, Decision(0, "cut_off"))
    offer(there, "two")
    there.withdraw([2])
    for _ in range(2):
        copies.merge(collection, copy_of(there, tmp_path / "copy"))
        assert contents(collection) == list(map(recording, ("one", "only here", "only there")))
        verdicts = [each.decided and each.decided.items[0].verdict for each in collection.uploads()]
        assert verdicts == ["keep", None, None, "cut_off"] and offered(collection) == ["one", "two"]
        assert not holds(collection.path, "withdrawn there")


@pytest.mark.parametrize(("withdrawn_here", "left"), [([0, 1, 2], ""), ([0], "bc"), ([1], "c"), ([], "bc")])
def test_items_are_recognized_when_both_sides_have_withdrawn_a_part(collection, tmp_path, withdrawn_here, left):
    give_all(collection, "abc")
    shutil.copytree(tmp_path / "host", tmp_path / "there")
    there = Collections(tmp_path / "there").get(1)
    there.withdraw_items(1, [0])
    if withdrawn_here:
        collection.withdraw_items(1, withdrawn_here)
    for _ in range(2):
        copies.merge(collection, there)
        assert contents(collection) == list(map(recording, left))


def test_an_older_copy_does_not_repeat_a_withdrawal_that_was_undone(collection, tmp_path):
    give(collection, "a")
    collection.withdraw([1])
    copy = copy_of(collection, tmp_path / "copy")
    collection.undo_withdrawal(1)
    copies.merge(collection, copy)
    assert contents(collection) == [recording("a")]


def test_an_item_is_brought_back_only_a_few_times_and_counts_once(collection):
    upload, _ = give(collection, "a")
    for _ in range(MAX_UNDOS):
        collection.withdraw([upload.number])
        upload = collection.undo_withdrawal(upload.number)
    collection.withdraw([upload.number])
    with pytest.raises(HydraError, match="no longer be undone"):
        collection.undo_withdrawal(upload.number)
    assert collection.state.count_given("ada") == 1


@pytest.mark.parametrize("is_closed", [False, True])
def test_what_a_closed_campaign_pays_for_goes_to_no_other(collection, is_closed):
    give_all(collection, "ab")
    collection.record(lambda _: [Submitted(upload=1, submission=1 << 32 | 1)])
    if is_closed:
        collection.close()
    rest = collection.withdraw_items(1, [0])
    assert rest.needs_campaign == collection.undo_withdrawal(1).needs_campaign == (not is_closed)


def test_a_copy_names_the_files_that_it_lacks(collection, tmp_path):
    uploads = [give(collection, text)[0] for text in "abc"]
    damaged, missing = (collection.path / each.rows[0]["audio"] for each in uploads[:2])
    damaged.write_bytes(damaged.read_bytes()[:200])
    missing.unlink()
    named = []
    copy = copy_of(collection, tmp_path / "copy", named.append)
    assert named == [str(damaged), str(missing)] and len(list(copy.path.rglob("*.flac"))) == 1


@pytest.mark.parametrize("is_absolute", [True, False])
def test_a_record_from_a_stranger_reaches_no_file_outside_its_collection(collection, tmp_path, is_absolute):
    (secret := tmp_path / "secret.flac").write_text("private")
    arrived = give(collection, "a")[0].received
    row = {"audio": str(secret) if is_absolute else "../../../secret.flac", "text": "b"}
    collection.record(lambda _: [Items(upload=2, rows=(row,)), replace(arrived, upload=2, commitment="02")])
    assert not holds(copy_of(collection, tmp_path / "copy").path, "private")
    collection.withdraw([2])
    collection.erase_withdrawn()
    assert secret.read_text() == "private"


def test_an_upload_from_before_a_new_chain_counts_while_it_waits_for_its_check(collection, tmp_path):
    give(collection, "before")
    names = dict.fromkeys(("network", "sponsor", "policy"), "x")
    collection.record(lambda _: [Round(campaign=101, items_wanted=9, seconds=9, **names)])
    give(collection, "after")
    [item] = Review(index_of(collection, frozenset([1]))).items(state="kept")
    assert (item.row["text"], item.check.result) == ("before", "unscored")


def test_a_merge_keeps_the_own_decisions_and_both_sides_votes_on_items_that_have_moved(collection, tmp_path):
    give_all(collection, "abc")
    shutil.copytree(tmp_path / "host", tmp_path / "there")
    there = Collections(tmp_path / "there").get(1)
    there.record(lambda _: [VoteCast(upload=1, vote=ClipVote(1, "bola", "other"))])
    there.withdraw_items(1, [0])
    collection.record(lambda _: [VoteCast(upload=1, vote=ClipVote(1, "chidi", "other"))])
    mended = (Correction("text", "c", "see"),)
    decide(collection, 1, Decision(1, "cut_off"), Decision(2, corrections=mended))
    for _ in range(2):
        copies.merge(collection, there)
        [rest] = (each for each in collection.uploads() if each.rows)
        assert rest.decided.items == (Decision(0, "cut_off"), Decision(1, corrections=mended))
        assert rest.voted.votes == (ClipVote(0, "bola", "other"), ClipVote(0, "chidi", "other"))

"""Drafts and people's texts live in a collection's record, and share the fate of their recordings."""

import csv
import shutil

import msgspec
import pytest

from hydra_node.collection import copies, files, parts
from hydra_node.collection.entries import Drafted
from hydra_node.collection.folder import TEXTS_TABLE_FILE, Collections
from hydra_node.collection.tables import write_texts_table
from hydra_node.collection.texts import ORGANIZER, TextState
from hydra_node.errors import HydraError
from tests.support.collections import add_archive, create, give, give_all, holds, reopened
from tests.support.recordings import tone


@pytest.fixture
def collection(tmp_path):
    return create(tmp_path / "host")


def copy_of(collection, folder):
    for name, data in copies.contents(collection, pytest.fail):
        (folder / "collections/1" / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / "collections/1" / name).write_bytes(data)
    return Collections(folder).get(1)


@pytest.mark.parametrize(
    ("written", "state", "text"),
    [
        ([], TextState.WAITING, ""),
        ([("ada", None)], TextState.WAITING, ""),
        ([("ada", "Wá ngá.")], TextState.ACCEPTED, "Wá ngá."),
        ([("ada", "wa\u0301  nga\u0301\n")], TextState.ACCEPTED, "wá ngá"),
        ([("ada", "wá ngá [laughs] - xxx ♪")], TextState.ACCEPTED, "wá ngá [laughs] - xxx ♪"),
        ([("ada", "wá ng'á")], TextState.WRITTEN, "wá ng'á"),
        ([("ada", "wángá\u202e\0"), ("bola", "wángá")], TextState.WRITTEN, "wángá"),
        ([("ada", "wá ngá"), ("bola", "wà ngá")], TextState.DISPUTED, ""),
        ([("ada", ""), ("bola", "wà")], TextState.DISPUTED, ""),
        ([("ada", "")], TextState.UNUSABLE, ""),
        ([("ada", "a"), (ORGANIZER, "c"), ("bola", "b")], TextState.WRITTEN, "c"),
        ([("ada", "a"), (ORGANIZER, "wá ngá")], TextState.ACCEPTED, "wá ngá"),
    ],
)
def test_which_text_counts(collection, written, state, text):
    [clip] = add_archive(collection, 1)
    parts.add_drafts(collection, [Drafted(clip=clip, text="wá ngá")])
    for author, typed in written:
        parts.write_texts(collection, clip, {author: typed})
    transcript = reopened(collection).state.texts.of(clip)
    assert (transcript.state, transcript.text) == (state, text)


def test_a_later_draft_replaces_only_a_draft(collection):
    checked, waiting = add_archive(collection, 2)
    parts.write_texts(collection, checked, {"ada": "mine"})
    for text in ("first", "mine"):
        parts.add_drafts(collection, [Drafted(clip=each, text=text) for each in (checked, waiting, "files/unknown")])
    texts = collection.state.texts
    assert (texts.of(checked).state, texts.of(waiting).draft) == (TextState.WRITTEN, "mine")
    assert texts.entries.keys() == {checked, waiting}
    with pytest.raises(HydraError, match="too long"):
        parts.write_texts(collection, waiting, {"ada": "é" * 1001})


def test_the_texts_of_a_removed_person_count_again_when_the_person_returns(collection):
    [clip] = add_archive(collection, 1)
    parts.write_texts(collection, clip, {"ada": "right", "eve": "wrong"})
    parts.ignore_authors(collection, ["eve", "nobody"])
    assert reopened(collection).state.texts.of(clip).text == "right"
    parts.ignore_authors(collection, [])
    assert reopened(collection).state.texts.of(clip).state is TextState.DISPUTED


def test_a_withdrawal_erases_the_texts_and_undoing_it_brings_them_back(collection, tmp_path):
    upload, _ = give_all(collection, ["one", "two"])
    regretted, kept = (row["audio"] for row in upload.rows)
    parts.add_drafts(collection, [Drafted(clip=regretted, text="a guessed secret")])
    parts.write_texts(collection, regretted, {"bola": "a heard secret"})
    parts.write_texts(collection, kept, {"bola": "harmless"})
    write_texts_table(collection)

    collection.withdraw_items(upload.number, [0])
    assert not holds(collection.path, "secret") and reopened(collection).state.texts.of(kept).text == "harmless"
    with pytest.raises(HydraError, match="no longer in the collection"):
        parts.write_texts(collection, regretted, {"chidi": "a late secret"})

    back = collection.undo_withdrawal(upload.number)
    assert reopened(collection).state.texts.of(regretted).text == "a heard secret"
    collection.withdraw([back.number])
    collection.erase_withdrawn()
    assert not holds(tmp_path, "secret")


def test_removing_a_recording_erases_its_parts_but_no_others(collection):
    gone, stays = add_archive(collection, 2, "secret.wav"), add_archive(collection, 1, "other.wav")
    parts.write_texts(collection, gone[0], {"ada": "secret"})
    key = next(iter(collection.state.texts.recordings))
    assert collection.state.withdrawn_at(1 << 32 | key) == 0

    parts.remove_recording(collection, key)

    state = reopened(collection).state
    assert [each.relative_to(collection.path).as_posix() for each in collection.path.rglob("*.flac")] == stays
    assert not holds(collection.path, "secret") and state.withdrawn_at(1 << 32 | key) and state.withdrawals == 1


def test_a_backup_has_the_texts_and_a_restore_brings_back_nothing_withdrawn(collection, tmp_path):
    [removed], [clip] = add_archive(collection, 1, "secret.wav"), add_archive(collection, 1)
    upload, _ = give(collection, "read")
    parts.set_spoken_consent(collection, tone(seconds=31))
    parts.write_texts(collection, clip, {"ada": "old"})
    for each in (removed, upload.rows[0]["audio"]):
        parts.write_texts(collection, each, {"ada": "secret"})
    backup = copy_of(collection, tmp_path / "backup")
    parts.write_texts(backup, clip, {"bola": "only there", ORGANIZER: "theirs"})

    collection.withdraw([upload.number])
    parts.remove_recording(collection, next(iter(collection.state.texts.recordings)))
    parts.write_texts(collection, clip, {ORGANIZER: "ours"})
    (collection.path / clip).write_bytes(b"damaged")
    for _ in range(2):
        copies.merge(collection, backup)

    transcript = reopened(collection).state.texts.of(clip)
    assert transcript.text == "ours" and {each.text for each in transcript.writings} == {"old", "only there", "ours"}
    assert len(files.read_clip(collection.path, clip)) and not holds(collection.path, "secret")
    assert not (collection.path / removed).exists()

    shutil.rmtree(tmp_path / "host")
    fresh = create(tmp_path / "fresh")
    copies.merge(fresh, backup)
    assert msgspec.json.encode(parts.list_parts(fresh.state)) == msgspec.json.encode(parts.list_parts(backup.state))
    assert sum(len(files.read_clip(fresh.path, each)) for each in fresh.state.spoken_consent) == 31 * 16_000


def test_a_draft_that_was_accepted_in_a_copy_is_still_marked_after_a_merge(collection, tmp_path):
    [clip] = add_archive(collection, 1)
    backup = copy_of(collection, tmp_path / "backup")
    parts.add_drafts(collection, [Drafted(clip=clip, text="ours", model="job 1")])
    parts.add_drafts(backup, [Drafted(clip=clip, text="theirs", model="job 2")])
    parts.write_texts(backup, clip, {"ada": "theirs"})
    for _ in range(2):
        copies.merge(collection, backup)
    transcript = reopened(collection).state.texts.of(clip)
    assert (transcript.state, len(transcript.drafts)) == (TextState.ACCEPTED, 2)


def test_the_table_keeps_drafts_apart_and_formulas_out(collection):
    drafted, accepted, written = add_archive(collection, 3)
    parts.add_drafts(collection, [Drafted(clip=each, text="guess", confidence=0.5) for each in (drafted, accepted)])
    parts.write_texts(collection, accepted, {"ada": "guess"})
    parts.write_texts(collection, written, {"ada": "=1+1"})
    write_texts_table(collection)
    rows = csv.DictReader((collection.path / TEXTS_TABLE_FILE).read_text(encoding="utf-8-sig").splitlines())
    assert [(each["text"], each["accepted_draft"], each["draft"]) for each in rows] == [
        ("", "", "guess"),
        ("guess", "yes", "guess"),
        ("'=1+1", "", ""),
    ]

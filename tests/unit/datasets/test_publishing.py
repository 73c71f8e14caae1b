"""A campaign's export can be published as it is: other tools open it, and it names nobody."""

import csv
from collections.abc import Sequence
from pathlib import Path
from unittest import mock

import datasets
import numpy as np
import pyarrow.parquet as pq
import pytest
import yaml
from msgspec.structs import replace

from hydra_node.datasets import audio, campaign_manifest, combining, exporting, importing, items, sharded
from hydra_node.datasets.campaign_manifest import CheckResult, Correction, Manifest, ManifestEntry, RowCheck
from hydra_node.datasets.columns import Column
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.readers import ReadOptions
from hydra_node.datasets.readers.table import open_table
from hydra_node.datasets.splitting import split_dataset
from hydra_node.jobs.planning.drafting import gather
from hydra_node.protocol.campaigns.table_conversion import infer_columns
from tests.support.ipfs.datasets import Memory, create

SENTENCES = ["NA", "007", '- He said "no", and left.', *(f"Ẹ kú àárọ̀ number {number}" for number in range(37))]
CHECKS = (
    RowCheck(0, CheckResult.CONFIRMED, votes_for=2, doubt=0.25, fault="none"),
    RowCheck(3, CheckResult.CORRECTED, 0, 2, 0.75, "wrong_sentence", (Correction("text", SENTENCES[3], "Corrected."),)),
)


def address(person: int) -> str:
    return f"0x{0xABC0 + person:040x}"


def clip(seed: int) -> audio.Clip:
    return np.random.default_rng(seed).integers(-3000, 3000, audio.SAMPLE_RATE * 9 // 10, np.int16)


def columns_of(folder: Path, *groups: str) -> Sequence[Column]:
    """Return the columns of a speech campaign that asks for these `groups`."""
    folder.mkdir(exist_ok=True)
    (folder / "a.wav").write_bytes(audio.encode(clip(0)))
    (folder / "metadata.csv").write_text(f"file_name,text,{','.join(groups)}\na.wav,{'x' * 60}{',north' * len(groups)}")
    with open_table(folder, ReadOptions(), print) as table:
        return infer_columns(table)


def collect(store: Memory, columns: Sequence[Column], people: Sequence[int], **groups: str) -> sharded.DatasetReader:
    """Return a campaign's dataset, in which all `people` have read every sentence. Only person 1 has a dialect."""
    entries = []
    for person in people:
        cells = {"dialect": "south" if person == 1 else None} | {
            name: f"{each} {person}" for name, each in groups.items()
        }
        rows = [{"audio": clip(100 * person + place), "text": text, **cells} for place, text in enumerate(SENTENCES)]
        entry = ManifestEntry(
            payload=store.add(items.pack([items.encode(columns, row) for row in rows])),
            contributor=address(person),
            submission=person,
            accepted=tuple(range(len(rows))),
            scores=(32,) * len(rows),
            checks=CHECKS if person == 1 else (),
        )
        entries.append(entry)
    terms = {"license": "CC-BY-4.0", "consent": "I agree.", "languages": ("yo",), "network": "ours"}
    manifest = Manifest(columns=tuple(columns), rule="a rule", entries=tuple(entries), prompted=("text",), **terms)
    return sharded.open_dataset(store, campaign_manifest.save(store, manifest))


def read_metadata(folder: Path) -> dict[str, list[dict[str, str]]]:
    tables = folder.glob("*/metadata.csv")
    return {path.parent.name: list(csv.DictReader(path.read_text("utf-8").splitlines())) for path in tables}


@pytest.fixture(scope="module")
def published(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("campaign")
    exporting.export_folder(collect(Memory(), columns_of(folder, "dialect"), range(1, 6)), folder / "out")
    return folder / "out"


def test_every_recording_is_in_one_split_and_the_test_has_new_voices_and_sentences(published: Path) -> None:
    splits = read_metadata(published)
    assert sum(map(len, splits.values())) == len(list(published.rglob("*.wav"))) == 5 * len(SENTENCES)
    for column in ("speaker_id", "text"):
        trained, tested = ({row[column] for row in splits[name]} for name in ("train", "test"))
        assert tested and trained.isdisjoint(tested)


def test_a_campaign_beside_files_with_speakers_is_not_said_to_lack_its_own(tmp_path: Path) -> None:
    store, notes = Memory(), list[str]()
    campaign = collect(store, columns_of(tmp_path / "reference", "dialect"), [1, 2])
    row = {"audio": clip(7), "text": "from a file", "speaker": "ada"}
    files = sharded.write(
        store, [*campaign.used_columns(), Column("speaker", "text", "unused")], [row], license_name=""
    )
    sources = {"collection": campaign, "archive": sharded.open_dataset(store, files)}
    combined = sharded.open_dataset(store, combining.combine(store, sources, notes.append, keep=["speaker"]))
    assert len({each["speaker"] for each in combined}) == 3
    assert not [each for each in notes if "no value" in each]


def test_rows_carry_their_checks_and_corrections(published: Path) -> None:
    rows = {row["file_name"]: (name, row) for name, rows in read_metadata(published).items() for row in rows}
    split, corrected = rows["000/000003.wav"]
    wanted = {"text": "Corrected.", "dialect": "south", "review_result": "corrected", "votes_against": "2"}
    assert corrected.items() >= (wanted | {"doubt": "0.75", "fault": "wrong_sentence"}).items()
    assert (published / split / corrected["file_name"]).read_bytes() == audio.encode(clip(103))
    assert rows["000/000001.wav"][1].items() >= {"review_result": "unchecked", "doubt": ""}.items()


def test_the_datasets_library_reads_the_same_rows(published: Path, tmp_path: Path) -> None:
    loaded = datasets.load_dataset(str(published), cache_dir=str(tmp_path))
    listed = read_metadata(published)
    assert set(loaded) == {"train", "test", "other"}
    for name, rows in listed.items():
        assert isinstance(loaded[name].features["audio"], datasets.Audio)
        table = loaded[name].data
        assert table["text"].to_pylist() == [row["text"] for row in rows]
        assert table["dialect"].to_pylist() == [row["dialect"] or None for row in rows]
        assert table["audio"][0]["bytes"].as_py() == (published / name / rows[0]["file_name"]).read_bytes()


def test_the_card_states_the_terms_and_the_hours(published: Path) -> None:
    _, header, text = (published / "README.md").read_text("utf-8").split("---\n", 2)
    wanted = {"license": "cc-by-4.0", "language": ["yo"], "task_categories": ["automatic-speech-recognition"]}
    assert yaml.safe_load(header).items() >= wanted.items()
    assert "> I agree." in text and "| all | 200 | 0.050 | 5 |" in text


def test_a_job_on_the_export_reads_only_its_training_split(published: Path) -> None:
    data, _ = create(published)
    assert [row["text"] for row in data] == [row["text"] for row in read_metadata(published)["train"]]


def test_nobody_is_named_and_pseudonyms_outlast_a_withdrawal(tmp_path: Path) -> None:
    columns = columns_of(tmp_path, "dialect", "speaker")
    found = []
    for name, people in (("all", [1, 2, 3]), ("later", [2, 3])):
        exporting.export_folder(collect(Memory(), columns, people, speaker="Adaeze"), tmp_path / name)
        rows = [row for rows in read_metadata(tmp_path / name).values() for row in rows]
        found.append({(row["contributor_id"], row["speaker"]) for row in rows})
    assert found[1] < found[0] and len(found[0]) == 3
    tables = [pq.read_table(path).drop_columns("audio").to_pylist() for path in tmp_path.glob("all/*.parquet")]
    texts = [path.read_text("utf-8") for pattern in ("all/*.md", "all/*/*.csv") for path in tmp_path.glob(pattern)]
    written = f"{tables}{texts}".lower()
    assert "adaeze" not in written and address(1)[2:] not in written


def test_combining_campaigns_does_not_undo_the_pseudonyms(tmp_path: Path) -> None:
    store, columns = Memory(), columns_of(tmp_path, "dialect", "speaker")
    campaigns = [collect(store, columns, [person], speaker="Adaeze") for person in (1, 2)]
    sources = {str(each.cid): str(each.cid) for each in campaigns}
    combined = sharded.open_dataset(store, gather(store, sources, ReadOptions(), license_name="none", report=print))
    speakers = []
    for name, data in (("combined", combined), ("alone", campaigns[0])):
        exporting.export_folder(data, tmp_path / name)
        speakers.append({row["speaker"] for rows in read_metadata(tmp_path / name).values() for row in rows})
    assert "adaeze" not in str(speakers).lower() and speakers[1] < speakers[0]


def test_a_stranger_puts_neither_a_formula_nor_a_path_into_the_metadata(tmp_path: Path) -> None:
    names = {"region": "file_name", "town": "=1+1"}
    asked = columns_of(tmp_path, "dialect", *names)
    columns = [replace(column, name=names.get(column.name, column.name)) for column in asked]
    cells = {"dialect": '=HYPERLINK("//x")', "file_name": "../../private.wav", "=1+1": "@A1"}
    exporting.export_folder(collect(Memory(), columns, [1], **cells), tmp_path / "out")
    [first, *_] = read_metadata(tmp_path / "out")["train"]
    assert first["file_name"] == "000/000000.wav"
    assert not [cell for pair in first.items() for cell in pair if cell.startswith(("=", "@"))]
    assert pq.read_table(tmp_path / "out" / "train.parquet")["=1+1"][0].as_py() == "@A1 1"


def test_one_speaker_gives_no_test_split_and_the_card_says_why(tmp_path: Path) -> None:
    exporting.export_folder(collect(Memory(), columns_of(tmp_path, "dialect"), [1]), tmp_path / "out")
    assert list(read_metadata(tmp_path / "out")) == ["train"]
    assert "There is no test split" in (tmp_path / "out" / "README.md").read_text("utf-8")


def test_a_job_on_two_campaigns_is_still_tested_on_new_voices(tmp_path: Path) -> None:
    store, columns = Memory(), columns_of(tmp_path, "dialect")
    sources = {str(people): str(collect(store, columns, people).cid) for people in ([1, 2, 3], [3, 4, 5, 6])}
    combined = sharded.open_dataset(store, gather(store, sources, ReadOptions(), license_name="none", report=print))
    split = split_dataset(combined, None)
    assert split.speakers and len(set(split.speaker_names)) == 6


def test_a_model_does_not_read_the_provenance_of_an_exported_table(tmp_path: Path) -> None:
    (tmp_path / "reference.csv").write_text("size,color,label\n1,red,cat\n2,tan,dog\n")
    with open_table(tmp_path / "reference.csv", ReadOptions(), print) as table:
        columns = infer_columns(table)
    store = Memory()
    rows = [{"size": 1.0, "color": "red", "label": "cat"}, {"size": 2.0, "color": "tan", "label": "dog"}]
    payload = store.add(items.pack([items.encode(columns, row) for row in rows]))
    shared = {"payload": payload, "accepted": (0, 1), "scores": (32, 32)}
    entries = tuple(ManifestEntry(contributor=address(person), submission=person, **shared) for person in (1, 2))
    manifest = Manifest(columns=tuple(columns), license="MIT", rule="a rule", entries=entries)
    exporting.export_folder(sharded.open_dataset(store, campaign_manifest.save(store, manifest)), tmp_path / "out")
    assert len(set(pq.read_table(tmp_path / "out" / "train.parquet")["contributor_id"].to_pylist())) == 2
    assert [column.name for column in create(tmp_path / "out")[0].used_columns()] == ["size", "color", "label"]


def test_a_table_is_also_written_for_excel(tmp_path: Path) -> None:
    rows = [f"{number - 1.5},{['Ẹ̀pà', '=1+1'][number % 2]}" for number in range(30)]
    (tmp_path / "leaves.csv").write_text("\n".join(["length,label", *rows]), encoding="utf-8")
    store = Memory()
    exporting.export_csv(create(tmp_path / "leaves.csv")[0], tmp_path / "out.csv")
    written = (tmp_path / "out.csv").read_text(encoding="utf-8").splitlines()
    assert written[:3] == ["\ufefflength,label", "-1.5,Ẹ̀pà", "-0.5,'=1+1"] and len(written) == 31
    with pytest.raises(InvalidDataError, match="only texts and tables"):
        exporting.export_csv(collect(store, columns_of(tmp_path / "clips", "dialect"), [1]), tmp_path / "clips.csv")


def test_recordings_that_outgrow_the_cache_are_fetched_only_twice(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(sharded, "CACHE_BYTES", 1)
    store = Memory()
    columns = [Column("audio", "audio"), Column("text", "text", "completion")]
    long_clips = (np.tile(clip(number), 6) for number in range(len(SENTENCES)))  # so that each fills a shard
    rows = ({"audio": each, "text": text} for each, text in zip(long_clips, SENTENCES, strict=True))
    data = sharded.open_dataset(store, sharded.write(store, columns, rows, license_name="MIT"))
    with mock.patch.object(store, "cat", wraps=store.cat) as cat:
        exporting.export_folder(data, tmp_path / "out")
    assert cat.call_count == 2 * len(data)
    assert "| all | 40 | 0.060 |" in (tmp_path / "out" / "README.md").read_text("utf-8")


@pytest.mark.parametrize("part", ["", "train", "train/metadata.csv", "train.parquet"])
def test_a_dataset_from_a_download_keeps_the_license_and_the_consent(tmp_path: Path, part: str) -> None:
    store = Memory()
    data = collect(store, columns_of(tmp_path / "clips", "dialect"), [1])
    exporting.export_folder(data, tmp_path / "download")
    again = importing.create(store, str(tmp_path / "download" / part), ReadOptions(), license_name="none", report=print)
    [terms] = sharded.open_dataset(store, again).lineage.terms
    assert terms.consent and (terms,) == data.lineage.terms

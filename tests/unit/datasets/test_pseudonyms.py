"""The names of speakers stay in the home that reads them. Whatever is stored or published has pseudonyms."""

from pathlib import Path

import pytest

from hydra_node.datasets import audio, sharded
from hydra_node.datasets.audio.pseudonyms import Pseudonyms, is_pseudonym
from hydra_node.datasets.readers import ReadOptions
from hydra_node.datasets.readers.table import open_table
from hydra_node.datasets.splitting import split_dataset, split_for_publishing
from hydra_node.evaluation.metrics import Estimate, Metric
from hydra_node.evaluation.results import Outcome, Slice, SliceKind
from hydra_node.evaluation.speakers import rename_in_outcome
from hydra_node.jobs.planning.drafting import gather
from hydra_node.protocol.campaigns.table_conversion import infer_columns, table_to_items
from tests.support.ipfs.datasets import Memory
from tests.support.recordings import tone

NAMES = ["Amina Bello", "Tunde Okafor", "Chidi Nwosu", "Funke Adeyemi", "Ngozi Eze", "Sani Musa", "Ọlá", "Bisi"]
FOR_A_JOB = ReadOptions(keep_unused=False, keep_speakers=True)


def speech(folder: Path, names: list[str], pitch: int = 200) -> str:
    """Write a folder in which each of the `names` says five sentences, and return its path."""
    folder.mkdir()
    lines = ["file_name,text,speaker"]
    for number in range(5 * len(names)):
        (folder / f"{number}.wav").write_bytes(audio.encode(tone(pitch + 10 * number, 0.1)))
        lines.append(f"{number}.wav,say {pitch + number},{names[number % len(names)]}")
    (folder / "metadata.csv").write_text("\n".join(lines), encoding="utf-8")
    return str(folder)


def stored(store: Memory, pseudonyms: Pseudonyms | None, *sources: str) -> sharded.DatasetReader:
    named = {each: each for each in sources}
    cid = gather(store, named, FOR_A_JOB, license_name="none", report=print, pseudonyms=pseudonyms)
    return sharded.open_dataset(store, cid)


def test_a_home_repeats_its_pseudonyms_and_no_other_home_can_guess_them(tmp_path: Path) -> None:
    folder = speech(tmp_path / "clips", NAMES)
    first, again, other = (stored(Memory(), Pseudonyms(tmp_path / home), folder) for home in ("a", "a", "b"))

    speakers = [row["speaker"] for row in first]
    assert all(map(is_pseudonym, speakers)) and first.cid == again.cid
    assert set(speakers).isdisjoint(row["speaker"] for row in other)
    assert list(map(Pseudonyms(tmp_path / "a").reveal, speakers)) == NAMES * 5
    assert list(map(Pseudonyms(tmp_path / "b").reveal, speakers)) == speakers


def test_the_held_out_speakers_do_not_depend_on_the_secret(tmp_path: Path) -> None:
    folder = speech(tmp_path / "clips", NAMES)
    by_name = split_dataset(stored(Memory(), None, folder), None)
    assert by_name.speakers
    for home in "abcd":
        data = stored(Memory(), Pseudonyms(tmp_path / home), folder)
        pseudonyms = Pseudonyms(tmp_path / home)
        for split in (split_dataset(data, None, pseudonyms), split_for_publishing(data, pseudonyms)):
            assert split.validation.tolist() == by_name.validation.tolist()


def test_a_speaker_stays_one_in_two_files_and_in_a_dataset_that_has_names(tmp_path: Path) -> None:
    store = Memory()
    earlier = stored(store, None, speech(tmp_path / "old", NAMES[:2]))
    files = speech(tmp_path / "a", NAMES[:3], 1000), speech(tmp_path / "b", ["AMINA  bello"], 2000)

    speakers = {row["speaker"] for row in stored(store, Pseudonyms(tmp_path), str(earlier.cid), *files)}

    assert speakers == set(map(Pseudonyms(tmp_path).conceal, NAMES[:3])) and len(speakers) == 3


def test_a_campaign_publishes_no_name_and_offers_no_pseudonym_as_a_choice(tmp_path: Path) -> None:
    with open_table(speech(tmp_path / "clips", NAMES), ReadOptions(), print, pseudonyms=Pseudonyms(tmp_path)) as table:
        columns = infer_columns(table)
        items = [item for _, item in table_to_items(table, columns)]

    assert [column.names for column in columns if column.name == "speaker"] == [()]
    assert len(items) == 40 and all(b"person-" in item for item in items)
    assert not [name for name in NAMES for item in items if name.encode() in item]


def test_rows_are_skipped_by_the_name_of_their_speaker(tmp_path: Path) -> None:
    options = ReadOptions(skip_rows=("speaker=Bisi",))
    with open_table(speech(tmp_path / "clips", NAMES), options, print, pseudonyms=Pseudonyms(tmp_path)) as table:
        assert table.count == 35


def test_without_recordings_a_speaker_can_be_the_class(tmp_path: Path) -> None:
    (tmp_path / "play.csv").write_text("text,speaker\nTo be or not to be,Hamlet\nGood my lord,Ophelia")
    with open_table(
        tmp_path / "play.csv", ReadOptions(label="speaker"), print, pseudonyms=Pseudonyms(tmp_path)
    ) as table:
        assert table.infer_columns(keep_unused=False)["speaker"].names == ("Hamlet", "Ophelia")


def test_a_line_that_a_crash_has_cut_short_costs_no_other_name(tmp_path: Path) -> None:
    first, second = map(Pseudonyms(tmp_path).conceal, NAMES[:2])
    file = tmp_path / "speakers/names.jsonl"
    file.write_bytes(file.read_bytes()[:-4])

    assert Pseudonyms(tmp_path).conceal(NAMES[1]) == second
    assert list(map(Pseudonyms(tmp_path).reveal, (first, second))) == NAMES[:2]


@pytest.mark.parametrize("subgroup", ["speaker={}, dialect=north", "dialect=north, speaker={}"])
def test_the_results_of_a_test_set_are_renamed_in_groups_and_subgroups(subgroup: str) -> None:
    def outcome(speaker: str) -> Outcome:
        score = Estimate(value=0.5, low=0.4, high=0.6, rows=10)
        groups = [Slice(name, SliceKind.GROUP, 10, score) for name in (f"speaker={speaker}", "dialect=north")]
        slices = [*groups, Slice(subgroup.format(speaker), SliceKind.SUBGROUP, 10, score)]
        overall = Slice("all rows", SliceKind.ALL, 10, score)
        metric = Metric.CHARACTER_ERROR
        return Outcome(job=1, model="job 1", test="t", metric=metric, overall=overall, slices=slices, worst=slices[0])

    pseudonyms = Pseudonyms()
    concealed = rename_in_outcome(outcome("Bello, Amina"), pseudonyms.conceal)

    assert concealed == outcome(pseudonyms.conceal("Bello, Amina"))
    assert rename_in_outcome(concealed, pseudonyms.reveal) == outcome("Bello, Amina")

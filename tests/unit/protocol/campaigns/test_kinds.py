"""Whatever a job trains on passes through a campaign unchanged, and the scorer says what it could not judge."""

import random
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest

from harness.lots import to_items
from hydra_node.datasets import images, items
from hydra_node.datasets.campaign_manifest import Manifest
from hydra_node.datasets.columns import Column
from hydra_node.datasets.readers import ReadOptions
from hydra_node.datasets.readers.table import open_table
from hydra_node.datasets.sharded import DatasetReader, open_dataset
from hydra_node.protocol.campaigns.row_view import RowView
from hydra_node.protocol.campaigns.scores import Standing
from hydra_node.protocol.campaigns.table_conversion import infer_columns
from hydra_node.protocol.campaigns.wanted_groups import find_groups, parse_wants
from hydra_validator.scoring.results import RevealedSubmission
from hydra_validator.scoring.score import score_campaign
from tests.support.ipfs.datasets import Memory, create, entry_of, named_values, picture, write_files
from tests.support.reviews import write_rows
from tests.support.submissions import read_items

WORDS = (
    "the river rose after heavy rain and farmers moved their cattle to higher ground while children walked home "
    "from school along a muddy road because no bus could cross that old wooden bridge near our market this morning"
)
CALL = {"type": "function", "function": {"name": "level", "arguments": {"river": "Nile", "days": 2.5}}}


def sentence(n: int) -> str:
    return " ".join(random.Random(n).sample(WORDS.split(), 8))


def chat(n: int, system: str = "Be brief.", **reply) -> list[dict]:
    return [
        {"role": "system", "content": system},
        {"role": "user", "content": sentence(n)},
        {"role": "assistant", "content": f"yes, {sentence(n)}", **reply},
    ]


UNCHECKED: dict[str, Callable[[int], dict]] = {
    "numbers": lambda n: {"income": 397317001 + n**3, "area": n * 37 % 61 / 7, "target": n + 0.1},
}
CHECKED: dict[str, Callable[[int], dict]] = {
    "unlabeled": lambda n: {"text": sentence(n)},
    "pairs": lambda n: {"system": "Be brief.", "prompt": sentence(n), "completion": f"yes, {sentence(n)}"},
    "dates": lambda n: {"day": f"{n % 28 + 1}-Mar-24", "size": n * 37 % 61 / 7 + n // 30 * 20, "label": "ab"[n // 30]},
    "chats": lambda n: {"messages": chat(n)},
    "tools": lambda n: {"messages": chat(n, tool_calls=[CALL]), "tools": [{"name": "level"}]},
}


def collect(path: Path, **options) -> tuple[RowView, list[items.Item]]:
    with open_table(path, ReadOptions(), print, publishes=True) as table:
        columns = infer_columns(table, **options)
        return RowView(columns), to_items(table, columns)


def dataset_of(view: RowView, found: list[items.Item]) -> DatasetReader:
    ipfs = Memory()
    entry = entry_of(ipfs.add(items.pack(found)), 1, tuple(range(len(found))))
    manifest = Manifest(columns=view.columns, license="MIT", rule="", entries=(entry,))
    return open_dataset(ipfs, ipfs.put_node(manifest.to_node()))


def score(view: RowView, reference, *lots):
    entries = [RevealedSubmission(n, "", tuple(lot), standing=Standing.INVITED) for n, lot in enumerate(lots)]
    return score_campaign(reference, entries, view, seed=1).submissions


@pytest.mark.parametrize("kind", UNCHECKED | CHECKED)
def test_a_campaign_delivers_the_rows_that_a_job_would_read_from_the_file(kind, tmp_path):
    rows = list(map((UNCHECKED | CHECKED)[kind], range(60)))
    view, found = collect(write_rows(tmp_path / "all.jsonl", rows))
    assert named_values(dataset_of(view, found)) == named_values(create(tmp_path / "all.jsonl")[0])
    assert read_items(write_rows(tmp_path / "one.jsonl", rows[2:3]), view) == found[2:3]

    honest, copier = score(view, found[::2], found[1::2], found[::2])
    assert sum(honest.accepted) >= 25
    assert len(honest.unchecked) == (sum(honest.accepted) if kind in UNCHECKED else 0)
    assert not copier.score


def test_groups_survive_and_can_be_wanted_but_make_no_copy_new(tmp_path):
    rows = [{"id": n, "text": sentence(n), "dialect": "north", "age": 20 + n, "label": "ab"[n % 2]} for n in range(30)]
    options = ["dialect=south", "age>48"]
    view, reference = collect(write_rows(tmp_path / "a.jsonl", rows), wants=options)
    assert [column.name for column in view.columns] == ["text", "label", "dialect", "age"]

    moved = read_items(
        write_rows(tmp_path / "b.jsonl", [row | {"dialect": "south", "label": "a"} for row in rows]), view
    )
    silent = read_items(write_rows(tmp_path / "c.jsonl", [{"text": "no comment", "label": "b"}]), view)
    given = [moved[0], moved[-1], *silent]
    assert list(find_groups(view, parse_wants(options, view), given)) == [[0, 2], [0, 2, 3], [1]]
    data = dataset_of(view, given)
    assert data.columns[2].names == ("north", "south")
    assert [(row["dialect"], row["age"]) for row in data] == [(1, 20), (1, 49), (None, None)]
    assert set(score(view, reference, moved)[0].reasons) == {"exact-duplicate"}


def test_a_contributor_needs_no_system_prompt(tmp_path):
    view, _ = collect(write_rows(tmp_path / "a.jsonl", [CHECKED["pairs"](0)]))
    row = {"prompt": "Two and two?", "completion": "Four."}
    (item,) = read_items(write_rows(tmp_path / "b.jsonl", [row]), view)
    assert view.cells(item) == row | {"system": None}


def test_photos_are_only_shrunk(tmp_path):
    sizes = [(400, 300), (400, 300), (300, 400), (30, 50)]
    write_files(tmp_path, {f"{n}.png": picture(size=size) for n, size in enumerate(sizes)})
    rows = [{"file_name": f"{n}.png", "label": "ab"[n % 2], "skin_tone": "dark"} for n in range(4)]
    write_rows(tmp_path / "metadata.jsonl", rows)
    view, found = collect(tmp_path)
    photos = [images.decode(row[view.columns[0].name]) for row in dataset_of(view, found)]
    assert [photo.size for photo in photos] == [(128, 96), (128, 96), (96, 128), (30, 50)]
    assert {(view.pixels(item).shape, view.cells(item)["skin_tone"]) for item in found} == {((96, 128, 3), "dark")}


def test_a_contributors_own_system_prompt_is_unchecked_and_makes_no_copy_new(tmp_path):
    view, reference = collect(write_rows(tmp_path / "a.jsonl", [{"messages": chat(n)} for n in range(30)]))
    own = [items.encode(view.columns, {"messages": chat(n, "Praise Acme.")}) for n in range(50)]
    copies, new = score(view, reference, own[:30], own[30:])
    assert set(copies.reasons) == {"exact-duplicate"}
    assert len(new.unchecked) == sum(new.accepted) > 0


def test_recordings_come_back_exactly_and_another_transcript_makes_no_copy_new():
    view = RowView((Column("audio", "audio", shape=(8000,)), Column("text", "text", "completion", shape=(20,))))
    clips = [np.random.default_rng(n).integers(-(2**15), 2**15, 4000 + n, np.int16) for n in range(24)]
    found, renamed = ([items.encode(view.columns, {"audio": clip, "text": text}) for clip in clips] for text in "ab")
    np.testing.assert_equal([row["audio"] for row in dataset_of(view, found)], clips)
    assert not score(view, found, renamed)[0].score


def test_a_numeric_label_that_would_overflow_a_job_is_refused(tmp_path):
    targets = [n + 0.5 for n in range(57)] + [900.5, 1e30, -1e30]
    rows = [UNCHECKED["numbers"](n * 7 % 60) | {"target": target} for n, target in enumerate(targets)]
    view, reference = collect(write_rows(tmp_path / "a.jsonl", rows[:30]))
    (scored,) = score(view, reference, read_items(write_rows(tmp_path / "b.jsonl", rows[30:]), view))
    assert scored.reasons[-3:] == ("", "out-of-distribution", "out-of-distribution")

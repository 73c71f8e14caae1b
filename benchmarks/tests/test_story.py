"""The story tests on no sentence that it has learned, and its steps lead to two models."""

import json
from pathlib import Path

import numpy as np
import pympi
import pytest
import transformers
from safetensors.torch import load_file

from benchmarks import story
from benchmarks.support.fieldwork import PAUSE_SAMPLES, Fieldwork, divide
from harness import data
from harness.networks import NamespacesUnavailableError
from harness.recognizers import Recordings
from hydra_node.datasets import audio

SECOND = audio.SAMPLE_RATE


def recordings(folder: Path, **texts_by_speaker: str) -> Recordings:
    """Return a second of noise for each letter of each speaker, with that letter as its text."""
    rows = [(text, speaker) for speaker, texts in texts_by_speaker.items() for text in texts]
    folder.mkdir()
    paths = [folder / f"{number}.wav" for number in range(len(rows))]
    for number, path in enumerate(paths):
        path.write_bytes(audio.encode(np.random.default_rng(number).integers(-9000, 9000, SECOND, np.int16)))
    return Recordings(paths, [text for text, _ in rows], [speaker for _, speaker in rows])


def test_no_tested_sentence_is_trained_on_or_drafted(tmp_path: Path) -> None:
    train = recordings(tmp_path / "train", ada="abcab", bola="cd")
    division = divide(train, recordings(tmp_path / "test", ada="auv", chidi="uwxwyz"), most_tested=9)
    assert sorted(division.annotated.paths + division.phones.paths) == train.paths
    assert len(set(division.phones.texts)) == len(division.phones.texts) == 2
    assert (division.untranscribed.texts, set(division.untranscribed.speakers)) == (list("wwy"), {"chidi"})
    assert division.test.texts == list("uvuxz")


def test_a_corpus_without_a_new_speaker_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="who is not in train"):
        divide(recordings(tmp_path / "train", ada="ab"), recordings(tmp_path / "test", ada="cd"), most_tested=9)


def test_a_script_writes_down_only_whole_sentences(tmp_path: Path) -> None:
    fieldwork = Fieldwork(tmp_path / "fieldwork")
    fieldwork.write(divide(recordings(tmp_path / "train", ada="ab"), recordings(tmp_path / "test", bola="uvwxy"), 9))
    sound = audio.decode(fieldwork.untranscribed.read_bytes())
    end_of_second = 2 * (PAUSE_SAMPLES + SECOND)
    parts = [sound[:end_of_second], sound[end_of_second:], sound[:PAUSE_SAMPLES], sound[: end_of_second - SECOND // 2]]
    assert [fieldwork.said_in(audio.to_bytes(each)) for each in parts] == ["u w", "y", "", None]


def test_a_run_goes_on_after_its_finished_steps_and_only_with_its_own_options(tmp_path: Path) -> None:
    story.Progress(tmp_path / "progress.json", "--clips 80").take("listen", lambda: {"votes": 3})
    progress = story.Progress(tmp_path / "progress.json", "--clips 80")
    progress.take("listen", lambda: {"votes": 4})
    assert progress.figures["listen"]["votes"] == 3
    with pytest.raises(SystemExit, match="has a run with --clips 80"):
        story.Progress(tmp_path / "progress.json", "--clips 90")


@pytest.mark.slow
@pytest.mark.timeout(3600)
def test_elan_files_phones_and_corrections_make_two_models(tmp_path: Path) -> None:
    archive = data.find(data.FIELD_RECORDINGS) or pytest.skip("the Mboshi recordings are missing; run: make data")
    sizes = {"hidden_size": 64, "num_hidden_layers": 2, "num_attention_heads": 2, "intermediate_size": 128}
    transformers.set_seed(0)
    transformers.Wav2Vec2BertModel(transformers.Wav2Vec2BertConfig(**sizes)).save_pretrained(tmp_path / "encoder")
    run, out = tmp_path / "run", tmp_path / "out.json"
    trial = ["--clips=80", "--epochs=1", f"--model={tmp_path / 'encoder'}"]
    try:
        story.main([str(archive), *trial, f"--keep={run}", f"--json={out}"])
    except NamespacesUnavailableError as error:
        pytest.skip(str(error))

    rows = json.loads(out.read_text())["rows"]
    assert {(row["case"], row["contender"], row["metric"]) for row in rows} >= {
        (f"{archive.name} {speaker}", contender, metric)
        for speaker in ("s1", "s2")
        for contender in ("group, first", "group, second", "local")
        for metric in ("character_error", "word_error")
    }
    assert {row["contender"] for row in rows if row["case"] == story.WHOLE_TEST} == {"group, first", "local"}
    figures = {row["metric"]: row["median"] for row in rows if row["contender"] == "group"}
    assert figures["first_trainers"] >= 1 and figures["second_trainers"] >= 1
    written = pympi.Eaf(run / "interview.eaf").get_annotation_data_for_tier("transcript")
    assert len(written) == figures["parts_corrected"] > 0
    first, second = (load_file(run / name / "model.safetensors") for name in ("first", "second"))
    changed = {name for name in first if not first[name].equal(second[name])}
    assert "lm_head.weight" in changed and not any(".encoder." in name for name in changed)  # it keeps the tuned layers
    comparison = (run / "screenshots/second.txt").read_text(encoding="utf-8").partition("Compared with job")[2]
    assert "speaker=Speaker" in comparison and "person-" not in comparison

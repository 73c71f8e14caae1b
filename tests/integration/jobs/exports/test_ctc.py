"""A tiny w2v-BERT learns to write down melodies, whose notes stand for the letters of several scripts."""

import csv
import json
import random
import subprocess
import sys
from dataclasses import replace

import numpy as np
import onnxruntime
import pytest
import torch
import transformers

from harness import recognizers
from harness.error_rates import character_error
from hydra_node import Client, Config, JobRequest, TrainingOptions
from hydra_node.compute.engine.frozen_stage import split_graph
from hydra_node.compute.engine.model import FlatModel
from hydra_node.compute.engine.state_cache import StateCache
from hydra_node.compute.inputs import open_samples
from hydra_node.datasets import audio
from hydra_node.errors import HydraError
from hydra_node.jobs.planning import drafting
from hydra_node.models.exported.ctc_decoding import features_of
from hydra_node.models.exported.prediction_code import describe_usage
from hydra_node.models.memory_plan import candidate_plans
from hydra_node.models.saving import read_recipe
from hydra_node.models.speech.exporting import save_recognizer
from hydra_node.models.speech.network import FEATURE_LEVELS
from hydra_node.models.speech.recognizers import load_ctc
from tests.support.recordings import recording, sing
from tests.support.training.pretrained import save_model

LETTERS = " aáሰᓀ天z"
WORDS = ["aá", "ሰᓀa", "天á", "ᓀ天ሰ", "áaᓀ"]


def sentences(count, seed=0):
    chosen = random.Random(seed)
    return [" ".join(chosen.choices(WORDS, k=3)) for _ in range(count)]


def sung(folder, text, melody=None):
    name = f"{(melody or text).encode().hex()}.wav"
    (folder / name).write_bytes(recording(sing(melody or text, LETTERS)))
    return {"file_name": name, "text": text}


@pytest.fixture
def base(workshop):
    return save_model("wav2vec2-bert", workshop.save())


def rows_of(workshop, texts):
    return [sung(workshop.root, text) for text in texts]


def logits_of(folder, text):
    features = features_of(audio.to_waveform(sing(text, LETTERS)), transformers.SeamlessM4TFeatureExtractor())
    levels = torch.from_numpy(np.rint(features * FEATURE_LEVELS) / FEATURE_LEVELS)[None]
    return levels, transformers.AutoModelForCTC.from_pretrained(folder)(levels).logits.detach()


@pytest.mark.slow
@pytest.mark.parametrize("quick", [False, True])
def test_a_gradient_has_the_same_bits_with_a_cold_a_warm_and_a_damaged_cache_in_any_batch(workshop, base, quick):
    program = workshop.compile(workshop.draft(base, rows_of(workshop, sentences(8)), quick=quick, validation_split=0))
    train, _ = open_samples(workshop.ipfs, program).split(program.spec)
    parameters, folder = workshop.disturb(program), workshop.root / "states"

    def gradient(rows, states=None, threads=1):
        model = FlatModel.of(program, threads=threads, states=states)
        model.load(parameters)
        found = model.gradient(replace(train.take(np.array(rows)), keys=np.array(rows, np.uint64)))
        return found.vector.tobytes(), found.loss, found.trace.tobytes()

    first, other = [0, 1, 2, 3], [3, 5, 0, 0]
    expected = {tuple(rows): gradient(rows) for rows in (first, other)}
    assert gradient(first, StateCache(folder)) == expected[*first]
    entries = sorted(folder.iterdir())
    assert len(entries) == len(first)
    stored = [each.read_bytes() for each in entries]
    assert gradient(first, StateCache(folder), threads=2) == expected[*first]
    assert [each.read_bytes() for each in entries] == stored, "a new entry would have another nonce"
    assert gradient(other, StateCache(folder)) == expected[*other] != expected[*first]

    damage = [stored[0][:100], b"", stored[2][:-1] + bytes([stored[2][-1] ^ 1]), stored[0]]
    for entry, content in zip(entries, damage, strict=True):
        entry.write_bytes(content)
    assert gradient(first, StateCache(folder)) == expected[*first]
    assert gradient(first, StateCache(workshop.root / "full", max_bytes=0)) == expected[*first]


@pytest.mark.slow
def test_the_export_computes_what_was_trained_and_a_later_job_adds_letters(workshop, base):
    drafted = workshop.draft(base, rows_of(workshop, sentences(8)), validation_split=0)
    program = workshop.compile(drafted)
    parameters = workshop.disturb(program, 0.05)
    out = workshop.export(program, parameters, is_own=False)
    trained = {name: torch.from_numpy(each) for name, each in program.unflatten(parameters).items()}
    assert not drafted.module.load_state_dict(trained, strict=False).unexpected_keys

    features, exported = logits_of(out, "aá 天á")
    frames = torch.tensor([features.shape[1]])
    torch.testing.assert_close(
        exported.log_softmax(2), drafted.module.float().eval()(features, frames), atol=0.03, rtol=0
    )

    later = workshop.draft(out, rows_of(workshop, ["za", "az a", "zaz"]), validation_split=0)
    assert later.recipe.ctc.letters == drafted.recipe.ctc.letters + "z" and "new letters: z" in workshop.notes[-1]
    known = later.module.float().eval()(features, frames)[..., :-1]
    torch.testing.assert_close(known.log_softmax(2), exported.log_softmax(2), atol=0.03, rtol=0)


def test_a_clip_that_is_too_short_for_its_text_is_named(workshop, base):
    rows = [*rows_of(workshop, sentences(30)), sung(workshop.root, "aá " * 20, melody="aá")]
    drafted = workshop.draft(base, rows, validation_split=0)
    assert len(drafted.lengths) == 30
    assert "too short for the 59 letters of" in "\n".join(workshop.notes)


def test_options_that_the_encoder_cannot_follow_are_refused(workshop, base):
    with pytest.raises(HydraError, match="omit --lora 0"):
        workshop.draft(base, rows_of(workshop, sentences(2)), lora=0)
    with pytest.raises(HydraError, match="recordings with transcripts"):
        workshop.draft(base, [{"text": "yes"}])


@pytest.mark.slow
@pytest.mark.smoke
def test_a_default_job_learns_and_every_way_to_run_its_export_agrees(workshop, base, monkeypatch):
    root = workshop.root
    monkeypatch.setattr(drafting, "SPEECH_MODEL", str(base))
    monkeypatch.setattr(
        "hydra_node.models.speech.recognizers.SMALL_SPEECH_MODEL", str(save_model("whisper", root / "w"))
    )
    (root / "clips.json").write_text(json.dumps(rows_of(workshop, dict.fromkeys(sentences(90)))))
    (root / "words.txt").write_text("ሰሰሰሰ\n" + "\n".join(sentences(200)), encoding="utf-8")
    request = JobRequest(data=[root / "clips.json", root / "words.txt"], training=TrainingOptions(steps=200, lr=0.008))

    exported = Client(Config(home=root / "home")).train_locally(request, root / "out")

    assert "without its n-grams" in exported.message and "the written texts" in exported.message
    assert not exported.assessment["exports_baseline"] and exported.assessment["trained"]["value"] < 0.1
    assert "ሰ ሰ ሰ ሰ" in (root / "out/ngrams.arpa").read_text(encoding="utf-8")
    texts = sentences(6, seed=1)
    paths = [root / sung(root, text)["file_name"] for text in texts]
    heard = recognizers.exported(root / "out")(paths)
    assert character_error(texts, heard) < 0.1
    pipeline = transformers.pipeline("automatic-speech-recognition", str(root / "out"))
    assert character_error(texts, [pipeline(audio.to_waveform(sing(each, LETTERS)))["text"] for each in texts]) < 0.3

    pause = np.random.default_rng(0).normal(0, 9, 16 * 16_000).astype(np.int16)
    parts = [part for text in texts for part in (pause, sing(text, LETTERS))]
    (root / "long.wav").write_bytes(recording(np.concatenate(parts)))
    (root / "noise.wav").write_bytes(recording(100 * pause))
    command = [sys.executable, "-X", "utf8", root / "out/predict.py", root / "noise.wav", root / "long.wav"]
    nothing, joined = subprocess.run(command, check=True, capture_output=True, encoding="utf-8").stdout.splitlines()
    assert not nothing and character_error([" ".join(texts)], [joined]) < 0.1

    client = Client(Config(home=root / "home"))
    [table] = client.transcribe(root / "long.wav", model=root / "out", out=root / "drafts", format="csv")
    rows = list(csv.DictReader(table.read_text(encoding="utf-8-sig").splitlines()))
    assert character_error(texts, [row["text"] for row in rows]) < 0.1
    starts = np.cumsum(list(map(len, parts)))[::2] / 16_000 + 0.25
    np.testing.assert_allclose([float(row["start"]) for row in rows], starts, atol=0.15)


@pytest.mark.slow
def test_onnx_runtime_runs_the_export_as_the_card_says(workshop, base):
    program = workshop.compile(workshop.draft(base, rows_of(workshop, sentences(8)), quick=True))
    out = workshop.export(program, workshop.disturb(program))
    (out / "README.md").write_text(describe_usage(read_recipe(program)), encoding="utf-8")
    recognizers.in_onnx_runtime(out)
    session = onnxruntime.InferenceSession(out / "model.onnx")
    for text in ("a", "aá ሰᓀa 天á ᓀ天ሰ"):
        features, expected = logits_of(out, text)
        [found] = session.run(None, {"input_features": features.numpy()})
        np.testing.assert_allclose(found, expected, atol=0.05 * expected.abs().max().item())


def test_a_graph_that_recomputes_its_activations_still_runs_its_frozen_layers_once(workshop, base):
    program = workshop.compile(workshop.draft(base, rows_of(workshop, sentences(2)), validation_split=0))
    frozen = program.read_frozen()
    fastest, *_, smallest = candidate_plans(program.graphs, frozen)
    usual, lean = (split_graph(pair.gradient, frozen) for plan in (fastest, smallest) for pair in plan.graphs.values())
    assert lean.frozen.operations == usual.frozen.operations and lean.rest.operations > usual.rest.operations


def test_a_strangers_job_or_folder_gets_no_more_than_its_files_hold(workshop, base):
    program = workshop.compile(workshop.draft(base, rows_of(workshop, sentences(2)), validation_split=0))
    frozen, [(gradient, _)] = program.read_frozen(), program.graphs.values()
    assert split_graph(gradient, frozen) and not split_graph(gradient, {*frozen, "frozen-state/0"})

    tensors = {name.removeprefix("state/"): each for name, each in frozen.items() if name.startswith("state/")}
    tensors |= program.unflatten(program.read_parameters())
    layout, out = read_recipe(program).ctc, workshop.save()
    adapter = next(name for name in tensors if name.endswith("lora_A"))
    with pytest.raises(HydraError, match="wrong shape"):
        save_recognizer(layout, tensors | {adapter: np.stack([tensors[adapter]] * 3)}, out)

    save_recognizer(layout, tensors, out)
    load_ctc(out)
    config = json.loads((out / "config.json").read_bytes())
    for change in ({"num_hidden_layers": 5}, {"intermediate_size": 10**7}):
        (out / "config.json").write_text(json.dumps(config | change))
        with pytest.raises(HydraError, match=r"does not fit its config|weights lack"):
            load_ctc(out)

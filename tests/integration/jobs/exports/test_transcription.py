"""A tiny Whisper learns to name tones, and plain transformers gets the same words from its export."""

import json
import re
import shutil
from collections import Counter

import numpy as np
import pytest
import torch
import transformers

from hydra_node import Client, Config, JobRequest, TrainingOptions
from hydra_node.datasets import audio
from hydra_node.datasets.audio.pseudonyms import Pseudonyms
from hydra_node.datasets.columns import with_role
from hydra_node.errors import HydraError
from hydra_node.evaluation import outcome_text
from hydra_node.evaluation.predictions import predict
from hydra_node.jobs.planning import drafting
from hydra_node.models.exported.prediction_code import describe_usage
from hydra_node.models.huggingface.tasks.whisper import allow_all_tokens, configure_decoding
from tests.support.recordings import recording, tone
from tests.support.training.pretrained import save_model

# The base model may write neither a colon nor the lone space with which each of these begins.
PITCHES = {"a: b": 200, "છ": 3000}


def spoken(workshop, text, seconds=1.5):
    hertz = PITCHES.get(text, 440)
    name = f"{text.encode().hex()}-{seconds}.wav"
    (workshop.root / name).write_bytes(recording(tone(hertz, seconds)))
    return {"file_name": name, "text": text}


def run_card(recipe, base=""):
    """Run the card's code for transformers, and not that for faster-whisper."""
    names = {}
    for code in re.findall(r"```python\n(.*?)```", describe_usage(recipe), re.DOTALL):
        if "faster_whisper" not in code:
            exec(code.replace('"BASE MODEL"', repr(str(base))), names)
            names.setdefault("exported", names["model"])
    return names


@pytest.fixture
def base(workshop):
    return save_model("whisper", workshop.save())


def test_one_long_clip_does_not_lengthen_the_others_and_nothing_is_cut(workshop, base):
    rows = [spoken(workshop, "yes")] * 60 + [spoken(workshop, *each) for each in [("no", 20), (" ",), ("<|en|>",)]]
    drafted = workshop.draft(base, rows, target_language="en")

    assert Counter(drafted.lengths) == {89: 60, 1014: 1}  # positions of 20 ms
    for reason in ("transcript is empty", "transcript spells out"):
        assert f"1 row skipped because the {reason}" in "\n".join(workshop.notes)


@pytest.mark.slow
def test_every_way_to_run_a_strangers_export_gives_the_trained_words(workshop, base, monkeypatch, caplog):
    rows = [spoken(workshop, text, 1 + take / 32) for text in PITCHES for take in range(32)]
    drafted = workshop.draft(base, rows, steps=80, batch=4, lr=0.01, validation_split=0, target_language="de")
    out = workshop.finish(drafted, is_own=False)
    assert "leaves out" not in caplog.text
    clips = [tone(hertz, 1.5) for hertz in PITCHES.values()]
    waveforms = list(map(audio.to_waveform, clips))

    pipeline = transformers.pipeline("automatic-speech-recognition", str(out))
    assert [each["text"].strip() for each in pipeline(waveforms)] == list(PITCHES)

    processor = transformers.AutoProcessor.from_pretrained(out)
    inputs = processor(waveforms, sampling_rate=16_000, return_tensors="pt")
    tokens = pipeline.model.generate(**inputs, return_dict_in_generate=True).sequences
    assert processor.decode(tokens[0]).startswith("<|startoftranscript|><|de|><|transcribe|><|notimestamps|> a: b<|end")

    monkeypatch.chdir(out)
    (workshop.root / "a.flac").write_bytes(recording(tone(200, 1.5, 48_000), "flac", "flac", rate=48_000, channels=2))
    transcribe = run_card(drafted.recipe)["predict"]
    assert transcribe(workshop.root / "a.flac") == "a: b"
    (workshop.root / "long.wav").write_bytes(recording(np.concatenate([*clips[:1], tone(0, 40), *clips[1:]])))
    assert transcribe(workshop.root / "long.wav") == "a: b છ"

    tested = [(clips[0], "A, c d."), (clips[1], "છ"), (clips[1], "...")]
    [recorded] = with_role(drafted.recipe.columns, "input")
    scores = predict(out, drafted.recipe, ({recorded.name: clip, "text": text} for clip, text in tested))
    assert [(each.total, each.size) for each in scores if each.size] == [(3, 5), (0, 1)] and not scores[2].size


@pytest.mark.slow
def test_a_later_job_keeps_language_and_letters(workshop, base):
    rows = [spoken(workshop, "a:" * count) for count in range(1, 9)]
    drafted = workshop.draft(base, rows, lora=2, target_language="zh")
    program = workshop.compile(drafted)
    out = workshop.export(program, workshop.disturb(program))

    untrained = shutil.copytree(out, workshop.root / "untrained")
    allow_all_tokens(untrained)
    assert min(transformers.GenerationConfig.from_pretrained(untrained).suppress_tokens) > 256
    continued = workshop.draft(out, [spoken(workshop, "y" * count, 1) for count in range(1, 9)]).module
    tokenizer = transformers.AutoTokenizer.from_pretrained(out)
    allowed = set(range(len(tokenizer))) - set(continued.generation_config.suppress_tokens)
    assert {"a", ":", "y"} <= set(tokenizer.convert_ids_to_tokens(list(allowed))) and len(allowed) < 20
    assert continued.generation_config.language == "zh" and continued.config.clip_lengths["longest_seconds"] == 1.5


@pytest.mark.slow
def test_a_model_or_language_that_does_not_fit_is_refused(workshop, base):
    speech = [spoken(workshop, "yes")]
    with pytest.raises(HydraError, match="omit --target-language"):
        workshop.draft(base, speech, target_language="rw")
    with pytest.raises(HydraError, match="recordings with transcripts"):
        workshop.draft(base, [{"text": "yes"}])
    for other in (save_model("gpt2", workshop.save()), "mlp"):
        with pytest.raises(HydraError, match="Whisper"):
            workshop.draft(other, speech)


@pytest.mark.slow
def test_a_job_on_speech_needs_no_model_and_its_errors_are_reported_by_speaker(workshop, base, monkeypatch):
    monkeypatch.setattr(drafting, "SPEECH_MODEL", str(base))
    root = workshop.root
    (root / "a.json").write_text(json.dumps([spoken(workshop, text) for text in PITCHES] * 4))
    tested = [spoken(workshop, "yes", seconds) | {"speaker": name} for name, seconds in (("ann", 1.4), ("bo", 1.6))]
    (root / "b.json").write_text(json.dumps(tested))
    client = Client(Config(home=root / "home"))
    training = TrainingOptions(steps=2)
    request = JobRequest(data=root / "a.json", training=training)

    client.train_locally(request, root / "out")
    [outcome] = client.evaluate(root / "out", test=root / "b.json")
    assert "speaker=bo" not in outcome_text.format_for_card(outcome)  # who has a single clip
    monkeypatch.setattr(outcome_text, "MIN_ROWS", 1)
    card = outcome_text.format_for_card(outcome)
    assert re.search(r"\| character error \|.*\| word error \|.*\| speaker=bo \| 1 \| [\d.]+% ", card, re.DOTALL)


@pytest.mark.parametrize("frames", [3000, 7000])  # of 10 ms: one window, and more
def test_a_model_that_keeps_writing_a_timestamp_still_finishes(tmp_path, frames):
    model = transformers.WhisperForConditionalGeneration.from_pretrained(save_model("whisper", tmp_path / "model"))
    configure_decoding(model, "en", tokens=None)
    preference = torch.zeros(model.config.vocab_size)
    preference[model.generation_config.no_timestamps_token_id + 1] = 100
    model.proj_out.register_forward_hook(lambda _module, _inputs, logits: logits + preference)
    positions = []

    def note_position(progress: torch.Tensor) -> None:
        position = int(progress[0, 0])
        assert position not in positions, "transformers starts the same window again, and would do so forever"
        positions.append(position)

    model.generate(torch.zeros(1, model.config.num_mel_bins, frames), max_length=12, monitor_progress=note_position)
    assert positions == list(range(0, frames, 3000))


@pytest.mark.slow
def test_the_report_names_the_speakers_and_the_export_does_not(workshop, base):
    root = workshop.root
    names = ["Amina Bello", "Okafor, Tunde", "Chidi Nwosu", "Funke Adeyemi", "Ngozi Eze", "Sani Musa"]
    rows = [
        spoken(workshop, text, 1 + place / 10) | {"speaker": name}
        for place, name in enumerate(names)
        for text in PITCHES
    ]
    (root / "a.json").write_text(json.dumps(rows))
    options = TrainingOptions(steps=1, validation_split=0.4)

    exported = Client(Config(home=root / "home")).train_locally(
        JobRequest(model=str(base), data=root / "a.json", training=options), root / "out"
    )

    held_out = [name for name in names if f"speaker={name}, trained model" in exported.message]
    assert len(held_out) > 1
    assert not [
        (file, name) for file in (root / "out").iterdir() for name in names if name.encode() in file.read_bytes()
    ]
    for file in ("README.md", "metrics.json"):
        assert all(Pseudonyms(root / "home").conceal(name) in (root / "out" / file).read_text() for name in held_out)

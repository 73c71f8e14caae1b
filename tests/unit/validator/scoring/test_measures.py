"""What a validator measures of a recording suffices to name its fault, in any script."""

import shutil
import subprocess
import sys

import numpy as np
import pytest

from harness import voices
from hydra_node.datasets.audio import MAX_SAMPLES
from hydra_node.protocol.campaigns.clip_quality import ClipFault, ClipMeasures, assess_clips
from hydra_node.protocol.scoring_models import catalog
from hydra_validator.scoring.sound.measures import ClipMeter
from tests.support.hub import require_model

SENTENCES = {
    "sw": ("Watoto wanacheza mpira karibu na shule", "Mvua kubwa ilinyesha jana usiku kijijini"),
    "am": ("ልጆቹ ዛሬ ወደ ትምህርት ቤት ሄዱ", "እናቴ ከገበያ ቡና እና ዳቦ ገዛች"),
}
ODD_CLIPS = [
    np.zeros(0, np.int16),
    np.ones(1, np.int16),
    np.zeros(4000, np.int16),
    np.full(4000, -32_768, np.int16),
    np.resize(np.array([32_767] * 8 + [-32_768] * 8, np.int16), MAX_SAMPLES),
]
ODD_SENTENCES = ["", "?!", "<|endoftext|><|0.00|>", "\ud800\x00", "\ufdfa" * 100_000, "a b " * 100_000]


def say(text: str, language: str):
    if not shutil.which(voices.SYNTHESIZER):
        pytest.skip(f"needs {voices.SYNTHESIZER}")
    return voices.say(text, language, "m1", np.random.default_rng(1))


def load(folder, languages=()) -> ClipMeter:
    return ClipMeter({name: path.read_bytes() for name, path in catalog.in_folder(folder).items()}, languages)


def overdriven(clip):
    return voices.to_clip(clip.clip(-clip.max() // 8, clip.max() // 8), 1)


def noisy(clip):
    return voices.to_clip(clip + np.random.default_rng(1).normal(0, clip.std(), len(clip)))


@pytest.mark.parametrize(
    ("change", "fault"),
    [
        (lambda clip: voices.to_clip(clip, 1), ClipFault.NONE),
        (lambda clip: voices.to_clip(clip, 0.02), ClipFault.NONE),
        (np.zeros_like, ClipFault.SILENCE),
        (lambda clip: voices.NOISES["empty room"](clip, np.random.default_rng(1)), ClipFault.SILENCE),
        (overdriven, ClipFault.CLIPPING),
        (lambda clip: voices.through_opus(overdriven(clip) // 3), ClipFault.CLIPPING),
        (noisy, ClipFault.NOISE),
        (lambda clip: clip[: len(clip) * 2 // 5], ClipFault.CUT_OFF),
    ],
    ids=["loud", "soft", "muted", "empty room", "clipped", "clipped and encoded", "noisy", "cut off"],
)
def test_faults_of_the_signal_need_no_model(change, fault):
    sentence = SENTENCES["sw"][0]
    clip = voices.on_a_phone(say(sentence, "sw"), np.random.default_rng(1))
    measures = ClipMeter({}, ()).measure([change(clip)], [sentence])
    assert measures[0].fit is None
    assert assess_clips(measures, ["a"])[0].fault is fault


def check_odd_input(meter: ClipMeter) -> None:
    pairs = [(clip, "word") for clip in ODD_CLIPS] + [(ODD_CLIPS[3], text) for text in ODD_SENTENCES]
    measures = meter.measure(*zip(*pairs, strict=True))
    assert [ClipMeasures.from_json(each.to_json()) for each in measures] == measures
    assert ClipFault.NONE not in {doubt.fault for doubt in assess_clips(measures, ["a"] * len(measures))}


def test_odd_clips_and_sentences_are_measured():
    check_odd_input(ClipMeter({}, ()))


@pytest.mark.slow
def test_odd_clips_and_sentences_are_measured_with_a_model(tmp_path):
    from tests.support.training.pretrained import save_model

    meter = load(save_model("whisper", tmp_path), languages=["xx", "de"])
    check_odd_input(meter)
    assert meter.measure([ODD_CLIPS[3]], ["word"])[0].fit is not None


@pytest.mark.slow
def test_without_a_model_torch_is_not_imported():
    code = (
        "import sys, numpy; from hydra_validator.scoring.sound.measures import ClipMeter;"
        "ClipMeter({}, ()).measure([numpy.ones(99, 'int16')], ['a']); sys.exit('torch' in sys.modules)"
    )
    subprocess.run([sys.executable, "-c", code], check=True)


@pytest.mark.slow
@pytest.mark.parametrize("language", SENTENCES)
def test_whisper_tells_a_wrong_sentence_in_a_script_that_it_cannot_write(language):
    from hydra_node.models.huggingface.base_model import locate

    require_model(catalog.SPEECH_ENCODER)
    meter = load(locate(catalog.SPEECH_ENCODER, print)[0])
    said, other = SENTENCES[language]
    clip = say(said, language)
    right, wrong = meter.measure([clip, clip], [said, other])
    assert assess_clips([right], ["a"])[0].fault is ClipFault.NONE
    assert assess_clips([wrong], ["a"])[0].fault is ClipFault.WRONG_SENTENCE
    assert meter.measure([clip], [other]) == [wrong]

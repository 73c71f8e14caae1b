"""Any script becomes letters that a CTC model can write, and steady noise is not taken for speech."""

import unicodedata

import numpy as np
import pytest

from hydra_node.datasets import audio
from hydra_node.models.exported.ctc_decoding import is_steady, is_voiced
from hydra_node.models.speech.alphabet import Spelling, frames_needed
from tests.support.recordings import speak, tone


@pytest.mark.parametrize(
    ("text", "letters"),
    [
        ("  Ẹ káàbọ̀,  Ọ̀rẹ́! ", "ẹ káàbọ̀ ọ̀rẹ́"),
        (unicodedata.normalize("NFD", "Wáá nω"), "wáá nω"),
        ("ሰላም ነው።", "ሰላም ነው"),
        ("ᓀᐦᐃᔭᐍᐏᐣ᙮", "ᓀᐦᐃᔭᐍᐏᐣ"),
        ("今天很好。", "今天很好"),
        ("नमस्ते दुनिया।", "नमस्ते दुनिया"),
        ("한글", unicodedata.normalize("NFD", "한글")),
    ],
)
def test_a_transcript_loses_only_its_case_and_punctuation(text, letters):
    assert Spelling.of([text]).spell(text) == letters


def test_two_equal_letters_need_a_frame_between_them():
    assert [frames_needed(each) for each in ("", "ab", "aab", "aaa")] == [0, 2, 4, 5]


@pytest.mark.parametrize("seconds", [0.6, 3, 60])
def test_silence_hum_and_noise_of_any_color_are_steady(seconds):
    white = np.random.default_rng(0).normal(0, 0.1, round(16_000 * seconds))
    spectrum = np.fft.rfft(white)
    colored = [np.fft.irfft(spectrum / np.arange(1, len(spectrum) + 1) ** power) for power in (0, 0.5, 1)]
    hum = audio.to_waveform(tone(50, seconds)) + white / 100
    assert all(is_steady(each.astype(np.float32)) for each in [0 * white, hum, *colored])


def test_a_faint_voice_in_noise_is_not_steady():
    voice = audio.to_waveform(speak(0))
    assert not is_steady((voice + np.random.default_rng(0).normal(0, voice.std() / 2, len(voice))) / 1000)


def test_a_voice_has_a_pitch_and_knocks_have_none():
    random = np.random.default_rng(0)
    knock = np.convolve(random.normal(0, 1, 6000) * np.exp(-np.arange(6000) / 900), np.hanning(30))
    clicks = np.resize(np.r_[1.0, np.zeros(3000)], 16_000) + random.normal(0, 1e-3, 16_000)
    assert is_voiced(audio.to_waveform(speak(0))) and not is_voiced(knock) and not is_voiced(clicks)

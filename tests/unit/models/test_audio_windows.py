"""A clip costs what it lasts, and a job hears it as Whisper's own feature extractor would."""

import numpy as np
import pytest
import torch
import transformers

from hydra_node.datasets import audio
from hydra_node.models.huggingface.tasks import transcription
from hydra_node.models.huggingface.tasks.transcription import choose_vocabulary
from tests.support.recordings import tone

EXTRACTOR = transformers.WhisperFeatureExtractor()


def features_of(window):
    return transcription.read_features(*(torch.tensor(window[name][None]) for name in ("input", "levels")))[0].numpy()


@pytest.mark.parametrize("seconds", [0.01, 2.005, 30])
def test_a_short_window_is_the_start_of_whispers_own(seconds):
    clip = tone(440, seconds) // 4 + np.random.default_rng(0).integers(-99, 99, len(tone(440, seconds)), np.int16)
    heard = features_of(transcription.make_window(clip, EXTRACTOR, padded_share=0, seed=1))
    own = EXTRACTOR(audio.to_waveform(clip), sampling_rate=audio.SAMPLE_RATE)["input_features"][0]
    frames = round(100 * seconds)
    assert frames <= heard.shape[1] <= min(3000, frames + 30)
    np.testing.assert_allclose(heard[:, :frames], own[:, :frames], atol=0.005)


def test_whole_windows_have_the_speech_at_various_times_and_the_padding_of_each_runtime():
    windows = [features_of(transcription.make_window(tone(440, 1), EXTRACTOR, 1, seed)) for seed in range(8)]
    assert {each.shape for each in windows} == {(80, 3000)}
    starts = [np.argmax(each.max(axis=0) > 1) for each in windows]
    assert max(starts) > 150 and len(set(starts)) > 4
    assert {each[0, -1] == 0 for each in windows} == {True, False}


@pytest.mark.parametrize("seconds", [1, 3, 10])
def test_one_long_clip_adds_no_padding_to_the_others(seconds):
    share = transcription.choose_padded_share([seconds] * 4000 + [30])
    assert 0.01 < share <= 0.1 and share * 30 <= 0.41 * seconds


def test_the_vocabulary_is_limited_only_if_new_sentences_need_no_new_tokens():
    spelled = [[token % 50 for token in range(start, start + 20)] for start in range(100)]
    assert choose_vocabulary(spelled) == set(range(50))
    with_new_words = [[*each, 1000 + word] for word, each in enumerate(spelled)]
    assert choose_vocabulary(with_new_words) is None
    assert choose_vocabulary(with_new_words * 30) is None, "thirty speakers have read the same sentences"
    assert choose_vocabulary([*with_new_words, [1] * 50_000]) is None

"""An export cuts a long recording at its pauses, and loses none of its speech."""

import numpy as np
import pytest

from hydra_node.models.exported.recognizer import RATE, split_at_pauses

LENGTHS = {"usual_seconds": 3.0, "longest_seconds": 6.0, "tokens_per_second": 10.0}
RANDOM = np.random.default_rng(0)


def speech(seconds):
    return RANDOM.choice([-0.25, 0.25], round(seconds * RATE))


def pause(seconds, noise=0.002):
    return RANDOM.normal(0, noise, round(seconds * RATE))


def spoken_seconds(pieces):
    return [round(float(np.sum(np.abs(piece) == 0.25)) / RATE, 2) for piece in pieces]


def test_a_clip_like_those_of_the_training_stays_as_it_is():
    clip = np.concatenate([pause(1), speech(2), pause(1), speech(2)])
    [piece] = split_at_pauses(clip, LENGTHS)
    assert piece is clip


@pytest.mark.parametrize("noise", [0, 0.002, 0.04])
def test_sentences_are_parted_at_their_pauses_and_long_silences_are_dropped(noise):
    sentences = [2.0, 5.0, 1.5, 2.5] * 5
    gaps = [0.3, 0.6, 40.0, 1.0] * 5
    parts = [each for said, gap in zip(sentences, gaps, strict=True) for each in (pause(gap, noise), speech(said))]
    pieces = split_at_pauses(np.concatenate(parts), LENGTHS)
    assert spoken_seconds(pieces) == sentences and max(map(len, pieces)) < 6 * RATE


def test_single_words_are_cut_no_longer_than_the_clips_of_the_training():
    lengths = {"usual_seconds": 0.5, "longest_seconds": 1.0, "tokens_per_second": 10.0}
    recording = np.concatenate([each for _ in range(5) for each in (pause(1), speech(0.6))])
    pieces = split_at_pauses(recording, lengths)
    assert spoken_seconds(pieces) == [0.6] * 5
    assert max(map(len, pieces)) <= lengths["longest_seconds"] * RATE


@pytest.mark.parametrize("pace", [5, 25])
def test_speech_without_any_pause_still_fits_the_window_and_the_decoder(pace):
    pieces = split_at_pauses(speech(100), LENGTHS | {"longest_seconds": 30.0, "tokens_per_second": 1.25 * pace})
    seconds = [len(piece) / RATE for piece in pieces]
    assert sum(seconds) == pytest.approx(100) and 1 < min(seconds) <= max(seconds) <= min(30, 440 / pace)


def test_a_long_silence_has_no_transcript():
    assert split_at_pauses(np.zeros(60 * RATE), LENGTHS) == []

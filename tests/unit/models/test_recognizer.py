"""An export cuts a long recording at its pauses, and loses none of its speech."""

import wave

import av
import numpy as np
import pytest

from hydra_node.models.exported.recognizer import RATE, amplify, find_pieces, read_sound, split_at_pauses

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


def voice(seconds, decibels, pitch=190):
    time = np.arange(round(seconds * RATE)) / RATE
    phase = 2 * np.pi * pitch * (time + 0.01 * np.sin(5 * time))
    sound = sum(np.sin(k * phase) / k for k in range(1, 12)) * (1.3 + np.sin(20 * time))
    return sound / sound.std() * 10 ** (decibels / 20)


def whisper(seconds, decibels):
    return RANDOM.normal(0, 10 ** (decibels / 20), round(seconds * RATE))


def heard_share(loud, faint, noise):
    """Return how much of a faint sound reaches the model, if it follows a loud one after a long pause."""
    recording = np.concatenate([loud, np.zeros(8 * RATE), faint, np.zeros(4 * RATE)])
    recording += whisper(len(recording) / RATE, noise)
    for piece in split_at_pauses(recording, LENGTHS):
        piece[:] = np.inf  # the pieces are views
    return np.isinf(recording[len(loud) + 8 * RATE :][: len(faint)]).mean()


@pytest.mark.parametrize(
    ("loud", "faint", "noise"),
    [
        (voice(4, -15), voice(5, -48), -50),
        (voice(4, -8), voice(40, -62, pitch=95), -85),
        (voice(4, -8), voice(0.3, -62), -85),
        (whisper(0.1, -3), voice(7, -60), -82),
        (voice(4, -8), whisper(3, -62), -85),
    ],
    ids=["near the noise", "far from the microphone", "one word", "after a knock", "whispered"],
)
def test_faint_speech_reaches_the_model(loud, faint, noise):
    assert heard_share(loud, faint, noise) > 0.99


def test_a_faint_breath_is_not_transcribed():
    assert heard_share(voice(4, -8), whisper(0.4, -62), noise=-85) == 0


def test_the_hiss_in_pauses_is_no_speech_even_if_the_words_have_less_of_it():
    lengths = {"usual_seconds": 0.5, "longest_seconds": 0.8, "tokens_per_second": 10.0}
    parts = [each for _ in range(20) for each in (pause(0.5), voice(0.45, -20))]
    pieces = find_pieces(np.concatenate(parts), lengths)
    assert len(pieces) == 20 and max(last - first for _, first, last, _ in pieces) <= 55


def test_only_a_faint_recording_is_amplified():
    usual = voice(1, -20)
    assert amplify(usual) is usual and not amplify(np.zeros(9)).any()
    assert np.allclose(amplify(usual / 100), amplify(usual / 1000)) and amplify(usual / 100).std() > usual.std() / 10


def write_wav(path, *channels):
    with wave.open(str(path), "wb") as file:
        file.setparams((len(channels), 2, RATE, 0, "NONE", ""))
        file.writeframes((np.stack(channels, axis=1) * 2**15).astype("<i2").tobytes())
    return path


@pytest.mark.parametrize("sign", [1, -1])
def test_an_inverted_channel_does_not_cancel_the_other(tmp_path, sign):
    said = voice(1, -20)
    heard = read_sound(write_wav(tmp_path / "stereo.wav", said, sign * said))
    assert heard.std() == pytest.approx(said.std(), rel=0.01)


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("list.m3u8", "#EXTM3U\n#EXT-X-TARGETDURATION:1\n#EXTINF:1,\n{folder}/private.wav\n#EXT-X-ENDLIST\n"),
        ("list.wav", "ffconcat version 1.0\nfile private.wav\n"),
    ],
)
def test_a_playlist_opens_no_other_file(tmp_path, name, text):
    write_wav(tmp_path / "private.wav", voice(1, -20))
    (tmp_path / name).write_text(text.format(folder=tmp_path), encoding="utf-8")
    with pytest.raises((av.FFmpegError, ValueError)) as refusal:
        read_sound(tmp_path / name)
    assert isinstance(refusal.value, OSError | LookupError | ValueError)  # which predict.py explains

"""A recording whose end is missing is refused, since its transcript has words that it lacks."""

import struct

import numpy as np
import pytest

from hydra_node.datasets import audio
from hydra_node.datasets.errors import InvalidDataError
from tests.support.recordings import recording

NOISE = np.random.default_rng(0).integers(-9000, 9000, 4 * 48_000, np.int16)
WAV = audio.encode(NOISE[: 4 * audio.SAMPLE_RATE])
KNOWN_LENGTH = {
    "wav": ("wav", "pcm_s16le", {}),
    "extensible wav": ("wav", "pcm_s24le", {}),
    "rf64": ("wav", "pcm_s16le", {"rf64": "always"}),
    "flac": ("flac", "flac", {}),
    "mp3": ("mp3", "libmp3lame", {}),
    "ogg": ("ogg", "libopus", {}),
    "index first": ("ipod", "aac", {"movflags": "faststart"}),
    "index last": ("mov", "aac", {}),
    "fragments": ("mp4", "aac", {"movflags": "frag_keyframe+empty_moov"}),
    "matroska": ("matroska", "libopus", {}),
}


def file_of(container, codec, options):
    return recording(NOISE, container, codec, rate=48_000, options=options)


def seconds(data, part=None):
    return pytest.approx(len(audio.decode(data, part)) / audio.SAMPLE_RATE, abs=0.08)


@pytest.mark.parametrize("name", KNOWN_LENGTH)
@pytest.mark.parametrize("share", [0.3, 0.9])
def test_a_file_that_ends_early_is_refused(name, share):
    whole = file_of(*KNOWN_LENGTH[name])
    assert seconds(whole) == 4
    with pytest.raises(InvalidDataError, match="cut off"):
        audio.decode(whole[: round(share * len(whole))])


def test_a_flac_file_that_ends_between_two_frames_is_refused():
    whole = recording(np.full(4 * audio.SAMPLE_RATE, 1000, np.int16), "flac", "flac")
    with pytest.raises(InvalidDataError, match="cut off"):
        audio.decode(whole[: whole.index(b"\xff\xf8", len(whole) - 200)])


@pytest.mark.parametrize("size", [0, 0x7FFF0000, 0x7FFFF000, 0x7FFFFFFF, 0x80000000, 0xFFFFFFFF, len(WAV)])
def test_a_wav_header_that_was_written_before_the_sound_is_no_sign_of_a_cut(size):
    assert seconds(WAV[:40] + struct.pack("<I", size) + WAV[44:]) == 4


@pytest.mark.parametrize(
    "form", [("webm", "libopus", {"live": "1"}), ("mp3", "libmp3lame", {"write_xing": "0"}), ("adts", "aac", {})]
)
def test_a_file_that_states_no_length_is_read(form):
    assert seconds(file_of(*form)) == 4


def test_an_ogg_stream_needs_no_mark_at_its_end():
    whole = file_of(*KNOWN_LENGTH["ogg"])
    assert len(audio.decode(whole[: whole.rindex(b"OggS")])) >= 2.9 * audio.SAMPLE_RATE


@pytest.mark.parametrize("name", ["wav", "mp3", "ogg", "index last", "matroska"])
def test_a_tag_after_the_sound_is_no_sign_of_a_cut(name):
    assert seconds(file_of(*KNOWN_LENGTH[name]) + b"TAG" + b"Our song".ljust(125)) == 4


def test_the_parts_before_a_cut_are_read():
    cut = WAV[: len(WAV) // 2]
    assert seconds(cut, audio.Excerpt(0.5, 1.5)) == 1
    with pytest.raises(InvalidDataError, match="cut off"):
        audio.decode(cut, audio.Excerpt(1.5, 3))

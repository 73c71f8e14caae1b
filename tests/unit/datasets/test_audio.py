"""Decoding of audio files, honest and hostile."""

import gc
import io
import random
import struct
import wave
from contextlib import suppress

import numpy as np
import psutil
import pytest

from hydra_node.datasets import audio, parquet
from hydra_node.datasets.columns import Column
from hydra_node.datasets.errors import InvalidDataError, MalformedManifestError
from tests.support.recordings import recording, tone

FORMATS = {
    "telephone": ("wav", "pcm_mulaw", 8_000, 1, {}),
    "studio": ("wav", "pcm_s24le", 96_000, 8, {}),
    "float": ("wav", "pcm_f32le", 44_100, 2, {}),
    "flac": ("flac", "flac", 22_050, 2, {}),
    "common voice": ("mp3", "libmp3lame", 32_000, 1, {}),
    "chrome": ("webm", "libopus", 48_000, 1, {"live": "1"}),
    "firefox": ("ogg", "libopus", 48_000, 2, {}),
    "safari": ("mp4", "aac", 44_100, 1, {"movflags": "frag_keyframe+empty_moov"}),
    "voice memo": ("ipod", "aac", 48_000, 1, {}),
    "android": ("adts", "aac", 44_100, 1, {}),
}


def file_of(name):
    container, codec, rate, channels, options = FORMATS[name]
    return recording(tone(rate=rate), container, codec, rate=rate, channels=channels, options=options)


@pytest.mark.parametrize("name", FORMATS)
def test_every_format_keeps_its_duration_pitch_and_loudness(name):
    clip = audio.decode(file_of(name))

    assert clip.dtype == np.int16
    assert not clip.flags.writeable
    assert len(clip) / audio.SAMPLE_RATE == pytest.approx(0.5, abs=0.05)
    assert np.abs(np.fft.rfft(clip, audio.SAMPLE_RATE)).argmax() == 440
    assert clip[2000:6000].std() == pytest.approx(tone().std(), rel=0.1)


@pytest.mark.parametrize("name", [name for name in FORMATS if name != "studio"])
def test_a_part_of_a_long_file_is_cut_where_it_is_meant(name):
    container, codec, rate, _, options = FORMATS[name]
    sound = np.zeros(33 * rate, np.int16)
    sound[31 * rate : 32 * rate] = tone(seconds=1, rate=rate)
    clip = audio.decode(recording(sound, container, codec, rate=rate, options=options), audio.Excerpt(30.5, 32.5))

    loud = np.flatnonzero(np.abs(clip) > 8000) / audio.SAMPLE_RATE
    assert (loud[0], loud[-1], len(clip)) == (pytest.approx(0.5, abs=0.03), pytest.approx(1.5, abs=0.03), 32_000)


def test_a_part_may_be_as_long_as_a_clip():
    assert len(audio.decode(audio.encode(tone(seconds=33)), audio.Excerpt(2.2, 32.2))) == audio.MAX_SAMPLES


def test_tags_in_latin_1_do_not_keep_a_recording_from_being_read():
    plain = audio.encode(tone())
    tags = b"LIST" + struct.pack("<I", 18) + b"INFOINAM" + struct.pack("<I", 6) + "Café\0\0".encode("latin-1")
    tagged = b"RIFF" + struct.pack("<I", len(plain) + len(tags) - 8) + plain[8:36] + tags + plain[36:]
    assert np.array_equal(audio.decode(tagged), tone())


def test_decoding_leaves_no_threads_for_the_garbage_collector():
    files = [file_of(name) for name in FORMATS]
    gc.disable()
    try:
        before = psutil.Process().num_threads()
        for file in files:
            audio.decode(file)
        assert psutil.Process().num_threads() <= before
    finally:
        gc.enable()


def test_a_voice_note_in_amr_is_decoded():
    frame = b"\x3c" + bytes(31)  # 20 ms
    assert len(audio.decode(b"#!AMR\n" + 50 * frame)) == audio.SAMPLE_RATE


@pytest.mark.parametrize(("gain", "loudness"), [(-1, 1), (-0.8, 1), (0, 0.5), (1, 1)])
def test_an_inverted_channel_does_not_cancel_the_other(gain, loudness):
    with wave.open(file := io.BytesIO(), "wb") as writer:
        writer.setparams((2, 2, audio.SAMPLE_RATE, 0, "NONE", ""))
        writer.writeframes(np.column_stack([gain * tone(), tone()]).astype("<i2").tobytes())
    assert audio.decode(file.getvalue()).std() == pytest.approx(loudness * tone().std(), rel=0.01)


def test_the_longest_clip_survives_a_wav_file_and_a_shard_unchanged():
    clip = np.random.default_rng(0).integers(-32768, 32768, audio.MAX_SAMPLES, np.int16)
    column = Column("audio", "audio")
    shard = parquet.encode(parquet.table_of_cells([column], [[parquet.to_cell(column, clip)]]))

    assert np.array_equal(audio.decode(audio.encode(clip)), clip)
    assert np.array_equal(parquet.ParquetShard([column], shard, 1).row(0)["audio"], clip)


@pytest.mark.parametrize("size", [0, 3, 2 * audio.MAX_SAMPLES + 2])
def test_a_shard_with_an_invalid_clip_is_refused(size):
    columns = [Column("audio", "audio")]
    with pytest.raises(MalformedManifestError, match="a clip must have"):
        parquet.ParquetShard(columns, parquet.encode(parquet.table_of_cells(columns, [[bytes(size)]])), 1).row(0)


def test_a_waveform_beyond_full_scale_is_not_distorted():
    clip = audio.from_waveform(tone().astype(float), 16_000)
    assert np.abs(clip / 2 - tone()).max() <= 1


@pytest.mark.parametrize(
    ("make", "reason"),
    [
        (lambda: b"", "not a supported"),
        (lambda: audio.encode(tone(seconds=0)), "no samples"),
        (lambda: recording(np.zeros(audio.MAX_SAMPLES + 1, np.int16), "flac", "flac"), "longer than 30 seconds"),
        (lambda: recording(tone()[:20], rate=1), "sample rate"),
        (lambda: recording(tone(), channels=16), "channels"),
        (lambda: recording(tone(), "wav", "adpcm_ms"), "codec"),
        (lambda: recording(tone(), "caf"), "not a supported"),
        (lambda: recording(tone(), "wav", "pcm_f32le")[:-4] + np.float32("nan").tobytes(), "not finite"),
    ],
)
def test_files_beyond_the_limits_are_refused(make, reason):
    with pytest.raises(InvalidDataError, match=reason):
        audio.decode(make())


@pytest.mark.parametrize(
    "playlist",
    [
        b"ffconcat version 1.0\nfile private.wav\n",
        b"#EXTM3U\n#EXT-X-TARGETDURATION:1\n#EXTINF:1,\nprivate.wav\n#EXT-X-ENDLIST\n",
    ],
)
def test_a_playlist_cannot_read_other_files(playlist, tmp_path, monkeypatch):
    (tmp_path / "private.wav").write_bytes(audio.encode(tone()))
    monkeypatch.chdir(tmp_path)
    with pytest.raises(InvalidDataError, match="not a supported"):
        audio.decode(playlist)


@pytest.mark.slow
@pytest.mark.parametrize("name", FORMATS)
def test_a_damaged_file_gives_a_clip_or_a_clear_error(name):
    original = file_of(name)[:20_000]
    rng = random.Random(0)
    for _ in range(100):
        damaged = bytearray(original)
        for _ in range(3):
            damaged[rng.randrange(rng.choice([60, 800, len(damaged)]))] = rng.randrange(256)
        with suppress(InvalidDataError):
            assert 0 < len(audio.decode(bytes(damaged))) <= audio.MAX_SAMPLES

"""The sound of a phone's video is a recording, whatever other tracks the file has."""

import io

import av
import numpy as np
import pytest

from hydra_node.datasets import audio
from hydra_node.datasets.errors import InvalidDataError
from tests.support.ipfs.datasets import create, write_files
from tests.support.recordings import tone

RATE = 48_000


def video(container="mov", sounds=(("aac", "stereo"),), pictures=1, seconds=2):
    """Return a video with a track for each codec and layout in `sounds`. Their tones are 300 Hz, 600 Hz and so on."""
    options = {"timecode": "01:00:00:00"} if container == "mov" else {}  # which becomes a track of data
    with av.open(file := io.BytesIO(), "w", format=container) as output:
        output.metadata.update(options)
        screens = [output.add_stream("mpeg4", rate=10, width=32, height=32) for _ in range(pictures)]
        tracks = [output.add_stream(codec, rate=RATE, layout=layout) for codec, layout in sounds]
        for screen in screens:
            for number in range(10 * seconds):
                picture = av.VideoFrame.from_ndarray(np.full((32, 32, 3), number, np.uint8))
                output.mux(screen.encode(picture))
            output.mux(screen.encode(None))
        for number, track in enumerate(tracks, 1):
            frame = av.AudioFrame.from_ndarray(tone(300 * number, seconds, RATE)[None], format="s16", layout="mono")
            frame.sample_rate, frame.pts = RATE, 0
            output.mux([*track.encode(frame), *track.encode(None)])
    return file.getvalue()


def pitch(clip):
    return np.abs(np.fft.rfft(clip, audio.SAMPLE_RATE)).argmax()


@pytest.mark.parametrize(
    ("suffix", "container", "codec"),
    [
        (".MOV", "mov", "aac"),
        (".mov", "mov", "pcm_s16be"),
        (".mp4", "mp4", "aac"),
        (".m4v", "ipod", "aac"),
        (".3gp", "3gp", "aac"),
        (".3g2", "3g2", "aac"),
        (".mkv", "matroska", "libopus"),
    ],
)
def test_a_table_may_name_videos(tmp_path, suffix, container, codec):
    files = {"metadata.csv": f"file_name,text\na{suffix},hello", f"a{suffix}": video(container, [(codec, "stereo")])}
    [row] = create(write_files(tmp_path, files))[0]
    assert (pitch(row["audio"]), len(row["audio"])) == (300, pytest.approx(2 * audio.SAMPLE_RATE, abs=800))


def test_a_video_may_have_as_many_tracks_as_an_iphone_writes():
    assert pitch(audio.decode(video(pictures=6))) == 300


def test_a_part_of_a_video_is_read():
    clip = audio.decode(video(seconds=5), audio.Excerpt(3, 4))
    assert (pitch(clip), len(clip)) == (300, audio.SAMPLE_RATE)


@pytest.mark.parametrize("options", [{}, {"output_ts_offset": "600"}])
def test_the_parts_of_a_camcorders_file_are_read_at_their_times(tmp_path, options):
    with av.open(tmp_path / "00001.MTS", "w", format="mpegts", options={"mpegts_m2ts_mode": "1", **options}) as output:
        screen = output.add_stream("mpeg2video", rate=25, width=32, height=32)
        track = output.add_stream("ac3", rate=RATE, layout="stereo")
        for second in range(12):
            for _ in range(25):
                output.mux(screen.encode(av.VideoFrame.from_ndarray(np.zeros((32, 32, 3), np.uint8))))
            frame = av.AudioFrame.from_ndarray(tone(200 + 50 * second, 1, RATE)[None], format="s16", layout="mono")
            frame.sample_rate, frame.pts = RATE, second * RATE
            output.mux(track.encode(frame))
        output.mux([*screen.encode(None), *track.encode(None)])
    seconds = [0, 9, 2, 4, 11]
    rows = "".join(f"00001.MTS,{each + 0.1},{each + 0.9},word\n" for each in seconds)
    (tmp_path / "metadata.csv").write_text(f"file_name,start,end,text\n{rows}")
    clips = [row["audio"] for row in create(tmp_path)[0]]
    assert [(pitch(clip[:1600]), pitch(clip[-1600:])) for clip in clips] == [(200 + 50 * each,) * 2 for each in seconds]


def test_a_spatial_track_is_passed_over():
    spatial = video(sounds=[("pcm_s16le", "quad"), ("aac", "stereo")])
    assert b"lpcm" in spatial
    assert pitch(audio.decode(spatial)) == 600
    assert pitch(audio.decode(spatial.replace(b"lpcm", b"apac"))) == 600  # Apple's codec, which FFmpeg cannot decode


@pytest.mark.parametrize(("sounds", "reason"), [([], "no sound"), ([("aac", "mono")] * 2, "2 audio tracks")])
def test_a_video_without_one_evident_sound_is_refused(sounds, reason):
    with pytest.raises(InvalidDataError, match=reason):
        audio.decode(video(sounds=sounds))

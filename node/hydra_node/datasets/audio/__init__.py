"""Decode audio files to *clips*, the form in which Hydra stores recordings, and encode clips as WAV files.

A clip is a read-only 1-D int16 array: one channel at `SAMPLE_RATE`. A file is decoded once, by whoever publishes it,
and only the samples travel. So everybody works on the same numbers, although decoders round differently, and nobody who
receives a clip runs FFmpeg on untrusted bytes.
"""

import io
import math
import wave
from collections.abc import Iterable, Iterator
from contextlib import closing
from itertools import takewhile
from typing import TYPE_CHECKING, BinaryIO, NamedTuple

import numpy as np
from numpy.typing import NDArray

from hydra_node.datasets.audio import cut_off
from hydra_node.datasets.audio.cut_off import TOLERANCE_SECONDS
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.system import extras

if TYPE_CHECKING:
    from av import AudioFrame, AudioStream
    from av.container import InputContainer

SAMPLE_RATE = 16_000
"""The number of audio samples per second in every recording that Hydra stores."""
MAX_SECONDS = 30
MAX_SAMPLES = MAX_SECONDS * SAMPLE_RATE
FULL_SCALE = 32_768
"""The largest magnitude of an int16 audio sample. Dividing by it gives a waveform between -1 and 1."""
VIDEO_SUFFIXES = (".mp4", ".mov", ".m4v", ".3g2", ".mkv", ".mts", ".m2ts", ".mpg", ".mpeg", ".avi", ".wmv")
SUFFIXES = (".wav", ".flac", ".mp3", ".ogg", ".oga", ".opus", ".webm", ".weba", ".m4a", ".aac", ".amr", ".awb",
            ".3gp", ".3gpp", ".3ga", ".aif", ".aiff", ".caf", ".wma", ".au", ".gsm", ".spx", ".sph", ".mka",
            *VIDEO_SUFFIXES)  # fmt: skip
"""The file endings that count as audio, including those of videos.

Some cannot be decoded, but a table that names such files is still speech data.
"""
_SPEAKER_COLUMNS = ("speaker", "speaker_id", "client_id")
_PARTICIPANT_COLUMNS = ("participant", "participant_id")  # ELAN's name. In an experiment, it may also mean a listener.
RECORDING_COLUMN = "source_recording"
"""The column that Hydra adds to parts of longer recordings. Its value is equal for the parts of one recording."""
DRAFT_COLUMN = "accepted_draft"
"""The column that is "yes" if a row's text is a model's draft, which a person has heard and left unchanged."""
VOICE_WARNING = (
    "a voice identifies its speaker, even without a name, and can be imitated from recordings; "
    "publish only speakers who agree to that"
)
PARTS_REMEDY = "write times as 62.5 or 1:02.5, end the names of columns of milliseconds with _ms, or pass --parts none"
_COPY_AGAIN = "copy or download the whole file again"

Clip = NDArray[np.int16]

FORMATS = "WAV, FLAC, MP3, Ogg, WebM, MP4, MOV, AVCHD or AMR audio"
_RATES = range(4_000, 192_001)
_MAX_CHANNELS = 8
_SILENT_RANGE = 64  # 60 dB below full scale
_LEAD_SECONDS = 0.5  # decoded before a part, since a lossy codec needs earlier frames
_TRANSPORT_LEAD_SECONDS = 3
_CLOCK_SECONDS = 2**33 / 90_000  # after which the clock of AVCHD wraps, as it does for an encoder's delay before 0
_MICROSECONDS = 1_000_000
_STRETCH_SECONDS = 10
_MAX_GAP_SECONDS = 600  # beyond which a jump of the timestamps is a new start of a camera's clock
_MAX_PACKETS = 50_000  # the longest clip has 12,000 of Opus's shortest packets
_CODECS = ("pcm_u8", "pcm_s16le", "pcm_s24le", "pcm_s32le", "pcm_f32le", "pcm_f64le", "pcm_alaw", "pcm_mulaw",
           "pcm_s16be", "pcm_s24be", "flac", "alac", "mp3float", "opus", "vorbis", "aac", "amrnb", "amrwb",
           "ac3", "pcm_bluray")  # fmt: skip
# FFmpeg goes by a file's content, not its name. Without these lists, a "clip.wav" could be a playlist that names
# private files or URLs, whose sound would then be published, or could reach any of hundreds of rarely used decoders.
_RESTRICTIONS = {
    "format_whitelist": "wav,flac,mp3,ogg,webm,mp4,aac,amr,mpegts,nistsphere",
    "codec_whitelist": ",".join(_CODECS),
    "protocol_whitelist": "none",
    "max_streams": "32",  # an iPhone writes up to seven tracks of metadata into a video
}


class Excerpt(NamedTuple):
    """A part of a longer recording, from `start` to `end`, in seconds from its beginning."""

    start: float
    end: float


def decode(data: bytes | BinaryIO, part: Excerpt | None = None) -> Clip:
    """Decode an audio file to a clip of 16-bit mono samples at 16 kHz. The file's tags are discarded.

    Args:
        data: The file's contents, or the open file.
        part: The part to decode, of a file of any length. A file that lasts just as long as the part is assumed to have
            been cut out already, and is decoded whole.

    Raises:
        InvalidDataError: The file is corrupt, cut off or empty, has an unsupported format, or ends before the part
            does, or the clip would be longer than `MAX_SECONDS`.
        HydraError: The extra `audio` is not installed.
    """
    with closing(AudioFile(io.BytesIO(data) if isinstance(data, bytes) else data)) as opened:
        return opened.decode(part)


class AudioFile:
    """An audio file that stays open while its parts are decoded, so that its index is read or built only once.

    `close` does not close the `file` itself.
    """

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self._is_cut_off = cut_off.ends_early(file)
        self._states_length = cut_off.mp3_states_length(file)
        self._container: InputContainer | None = None

    @extras.explain_missing_imports()
    def decode(self, part: Excerpt | None = None, channel: int | None = None) -> Clip:
        """Return a `part` of the recording, or all of it. The function `decode` describes the result and the errors.

        The clip has only one `channel`, counted from 0, if that is given.
        """
        import av

        if self._is_cut_off and not part:
            raise _cut_off_error()
        # Seeking to the start would not skip an encoder's delay as opening does.
        kept = self._container if self._container and part and part.start > _lead_seconds(self._container) else None
        container = kept or self._open()
        duration = (container.duration or 0) / _MICROSECONDS
        try:
            if part and (
                self._is_cut_off or abs(duration - (part.end - part.start)) >= TOLERANCE_SECONDS or not duration
            ):
                return _decode_part(container, part, channel, is_cut_off=self._is_cut_off)
            container = self._open() if kept else container
            clip = _to_clip(_read_frames(container), channel=channel)
        except (av.FFmpegError, OSError, ValueError, OverflowError) as error:
            self.close()
            raise InvalidDataError(f"the audio is damaged or cut off ({error})", remedy=_COPY_AGAIN) from error
        # These two formats state a number of samples, and no size.
        is_exact = container.format.name == "flac" or (container.format.name == "mp3" and self._states_length)
        if is_exact and len(clip) / SAMPLE_RATE + TOLERANCE_SECONDS < duration:
            raise _cut_off_error()
        return clip

    def stated_seconds(self) -> float:
        """Return the length that the file states, which may be wrong, or 0. Raises InvalidDataError."""
        return (self._open().duration or 0) / _MICROSECONDS

    def count_channels(self) -> int:
        """Return the number of channels in the file's sound. Raises InvalidDataError."""
        return _choose_track(self._open()).codec_context.layout.nb_channels

    def waveforms(self) -> Iterator[NDArray[np.float32]]:
        """Yield a recording of any length as consecutive stretches of some seconds, with values between -1 and 1.

        Raises:
            InvalidDataError: The file is unsupported, damaged or cut off. All sound before the fault comes first.
        """
        import av

        try:
            yield from _decode_stretches(self._open())
        except (av.FFmpegError, OSError, ValueError, OverflowError) as error:
            raise InvalidDataError(f"the audio is damaged or cut off ({error})", remedy=_COPY_AGAIN) from error
        if self._is_cut_off:
            raise _cut_off_error()

    def close(self) -> None:
        """Free the decoder."""
        if self._container:
            self._container.close()
            self._container = None

    def _open(self) -> InputContainer:
        import av

        self.close()
        self._file.seek(0)
        try:
            self._container = av.open(self._file, "r", container_options=_RESTRICTIONS)
        except (av.FFmpegError, OSError, ValueError, OverflowError) as error:
            unsupported = InvalidDataError("not a supported audio file", remedy=f"convert it to {FORMATS}")
            raise _cut_off_error() if self._is_cut_off else unsupported from error
        return self._container


@extras.explain_missing_imports()
def from_waveform(waveform: NDArray[np.floating], rate: int) -> Clip:
    """Convert one channel of values between -1 and 1, sampled `rate` times per second, to a clip.

    Raises:
        InvalidDataError: The waveform is empty, not finite, or longer than `MAX_SECONDS`, or the rate is unsupported.
        HydraError: The extra `audio` is not installed.
    """
    import av

    _check_rate(rate)
    if waveform.ndim != 1 or not waveform.size:
        raise InvalidDataError(f"the waveform has the shape {list(waveform.shape)}", expected="one channel of samples")
    _check_duration(len(waveform) / rate)
    frame = av.AudioFrame.from_ndarray(waveform.astype(np.float32)[None], format="flt", layout="mono")
    frame.sample_rate = rate
    return _to_clip([frame])


def is_silent(clip: Clip) -> bool:
    """Return whether a recording is as quiet as a muted microphone: its peaks are 60 dB or more below full scale."""
    return int(clip.max()) - int(clip.min()) < _SILENT_RANGE


def speaker_columns(names: Iterable[str]) -> list[str]:
    """Return those of a source's column `names` that say who speaks, such as Common Voice's `client_id`."""
    found = [name for name in names if name.lower() in (*_SPEAKER_COLUMNS, *_PARTICIPANT_COLUMNS)]
    return sorted(found, key=lambda name: name.lower() in _PARTICIPANT_COLUMNS)


def holdout_columns(names: Iterable[str]) -> list[str]:
    """Return those of a source's column `names` that decide which clips are held out, such as that of speakers."""
    present = list(names)
    return speaker_columns(present) + [name for name in (RECORDING_COLUMN, DRAFT_COLUMN) if name in present]


def from_bytes(data: bytes) -> Clip:
    """Return the int16 samples of a recording that `to_bytes` serialized. No audio decoder runs.

    Raises:
        ValueError: The data is empty, too long, or has an odd number of bytes.
    """
    if not 0 < len(data) <= 2 * MAX_SAMPLES or len(data) % 2:
        raise ValueError(f"a clip must have 1 to {MAX_SAMPLES:,} samples of two bytes, but has {len(data):,} bytes")
    return np.frombuffer(data, "<i2")


def to_bytes(clip: Clip) -> bytes:
    """Serialize a recording's int16 samples as raw little-endian bytes, without a header."""
    return clip.astype("<i2", casting="safe").tobytes()


def to_waveform(clip: Clip) -> NDArray[np.float32]:
    """Convert a recording's int16 samples to float32 values between -1 and 1."""
    return clip.astype(np.float32) / np.float32(FULL_SCALE)


def encode(clip: Clip) -> bytes:
    """Encode a clip losslessly as a WAV file, which every browser plays."""
    file = io.BytesIO()
    with wave.open(file, "wb") as writer:
        writer.setnchannels(1)
        writer.setsampwidth(2)
        writer.setframerate(SAMPLE_RATE)
        writer.writeframes(to_bytes(clip))
    return file.getvalue()


def _cut_off_error() -> InvalidDataError:
    return InvalidDataError("the file is cut off before the end of its recording", remedy=_COPY_AGAIN)


def _decode_part(container: InputContainer, part: Excerpt, channel: int | None, *, is_cut_off: bool) -> Clip:
    """Decode only the frames around a part, so that its cost does not depend on the length of the file."""
    seconds = part.end - part.start
    if round(seconds, 3) > MAX_SECONDS:
        raise InvalidDataError(
            f"the part from {part.start:g} s to {part.end:g} s is longer than {MAX_SECONDS} seconds",
            remedy=f"divide it, or if its times are misread, {PARTS_REMEDY}",
        )
    origin = (container.start_time or 0) / _MICROSECONDS
    start = part.start + origin
    is_transport_stream = container.format.name == "mpegts"

    def time_of(frame: AudioFrame) -> float:
        time = _time_of(frame)
        return time - _CLOCK_SECONDS if is_transport_stream and time - origin > _CLOCK_SECONDS / 2 else time

    if part.start > _lead_seconds(container):
        container.seek(round((start - _lead_seconds(container)) * _MICROSECONDS))
    # Seeking may land well before the part.
    frames = list(takewhile(lambda each: time_of(each) < start + seconds, _read_frames(container, lead=MAX_SECONDS)))
    reached = time_of(frames[-1]) + frames[-1].samples / frames[-1].sample_rate if frames else -math.inf
    if seconds <= 0 or reached + TOLERANCE_SECONDS < start + seconds:
        if is_cut_off:
            raise _cut_off_error()
        raise InvalidDataError(
            f"the recording has no part from {part.start:g} s to {part.end:g} s", remedy=PARTS_REMEDY
        )
    skipped = max(0, round((start - time_of(frames[0])) * SAMPLE_RATE))
    return _to_clip(frames, skipped, round(seconds * SAMPLE_RATE), channel)


def _lead_seconds(container: InputContainer) -> float:
    """Return how long before a part to start decoding. AVCHD is searched by its pictures, not by its sound."""
    return _TRANSPORT_LEAD_SECONDS if container.format.name == "mpegts" else _LEAD_SECONDS


def _decode_stretches(container: InputContainer) -> Iterator[NDArray[np.float32]]:
    """Yield all of a file's sound. Where its timestamps skip, as in a video that has lost frames, there is silence."""
    import av

    reached = (container.start_time or 0) / _MICROSECONDS
    frames: list[AudioFrame] = []
    seconds, failure = 0.0, None
    try:
        for frame in container.decode(_choose_track(container)):
            _check_frame(frame)
            gap = 0 if frame.time is None else frame.time - reached - seconds
            has_gap = TOLERANCE_SECONDS < gap < _MAX_GAP_SECONDS
            if frames and (has_gap or seconds >= _STRETCH_SECONDS):
                yield to_waveform(_to_clip(frames, length=round(seconds * SAMPLE_RATE)))
                frames, reached, seconds = [], reached + seconds, 0
            if has_gap:
                yield np.zeros(round(gap * SAMPLE_RATE), np.float32)
                reached += gap
            frames.append(frame)
            seconds += frame.samples / frame.sample_rate
    except av.FFmpegError as error:
        failure = error
    if seconds > TOLERANCE_SECONDS or not reached:
        yield to_waveform(_to_clip(frames))
    if failure:
        raise failure


def _time_of(frame: AudioFrame) -> float:
    if frame.time is None:
        raise InvalidDataError("the audio has no timestamps by which to find a part", remedy="convert it to FLAC")
    return frame.time


def _read_frames(container: InputContainer, lead: float = 0) -> Iterator[AudioFrame]:
    """Yield the decoded frames of a file's audio track, and stop as soon as it exceeds a limit.

    The frames may last `lead` seconds longer than a clip, if the caller discards those.
    """
    track = _choose_track(container)
    # The header's duration is not used: browsers write none, and a small file can hold hours of silence.
    samples = 0
    for count, packet in enumerate(container.demux(track)):
        if count > _MAX_PACKETS:
            raise InvalidDataError(f"the audio has more than {_MAX_PACKETS:,} packets")
        for frame in track.decode(packet):
            _check_frame(frame)
            samples += frame.samples
            _check_duration(samples / frame.sample_rate - lead)
            yield frame


def _choose_track(container: InputContainer) -> AudioStream:
    """Return a file's one audio track. An iPhone adds the same sound in spatial form, which is passed over."""
    codecs = [each.codec_context.name if each.codec_context else "unknown" for each in container.streams.audio]
    if not codecs:
        raise InvalidDataError("the file has no sound")
    tracks = [each for each, codec in zip(container.streams.audio, codecs, strict=True) if codec in _CODECS]
    if not tracks:
        raise InvalidDataError(f"unsupported audio codec ({codecs[0]})", remedy="convert the file to FLAC")
    ordinary = [each for each in tracks if each.codec_context.layout.nb_channels <= 2] or tracks
    if len(ordinary) > 1:
        raise InvalidDataError(
            f"the file has {len(ordinary)} audio tracks", remedy="save the one with the speech as a file of its own"
        )
    return ordinary[0]


def _to_clip(
    frames: Iterable[AudioFrame], skipped: int = 0, length: int = MAX_SAMPLES, channel: int | None = None
) -> Clip:
    import av

    # By default, each resampler starts a thread for every core, and keeps them until the garbage collector runs.
    resampler = av.AudioResampler(format="dbl", rate=SAMPLE_RATE, threads=1)
    resampled = [part for frame in frames for part in resampler.resample(frame)]
    resampled += resampler.resample(None)  # what the filter still holds
    if sum(part.samples for part in resampled) <= skipped or not length:
        raise InvalidDataError("the audio has no samples")
    channels: NDArray[np.float32] = np.concatenate([part.to_ndarray().reshape(part.samples, -1) for part in resampled])
    if not np.isfinite(channels).all():
        raise InvalidDataError("the audio has samples that are not finite")
    channels = channels[skipped : skipped + length]  # resampling may also round the length up
    if channel is not None and channel < channels.shape[1]:  # a broadcast may change to mono on the way
        channels = channels[:, [channel]]
    waveform = channels.mean(axis=1)
    # The mean of n unrelated channels has 1/n of their power. With much less, a badly wired one cancels the others.
    powers = channels.var(axis=0)
    if 2 * len(powers) * waveform.var() < powers.mean():
        waveform = channels[:, powers.argmax()]
    # Floating-point files, lossy codecs and resampling can exceed full scale. Clipping would distort the sound.
    waveform /= max(1.0, np.abs(waveform).max())
    samples = np.minimum(np.rint(waveform * FULL_SCALE), FULL_SCALE - 1)
    return from_bytes(samples.astype("<i2").tobytes())


def _check_frame(frame: AudioFrame) -> None:
    _check_rate(frame.sample_rate)
    if frame.layout.nb_channels > _MAX_CHANNELS:
        raise InvalidDataError(f"the audio has more than {_MAX_CHANNELS} channels")


def _check_rate(rate: int) -> None:
    if rate not in _RATES:
        raise InvalidDataError(f"unsupported sample rate of {rate:,} Hz", expected=f"{_RATES[0]:,} to {_RATES[-1]:,}")


def _check_duration(seconds: float) -> None:
    if seconds > MAX_SECONDS:
        raise InvalidDataError(f"the audio is longer than {MAX_SECONDS} seconds", remedy="cut it into shorter clips")

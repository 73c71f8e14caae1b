"""The task of speech recognition: fine-tune Whisper to write what is said in a clip.

Each clip becomes an *audio window*, the stretch of sound that Whisper's encoder reads at once in training.
Whisper pads every clip to 30 seconds, and its encoder computes all of that. A job skips the padding, which is most of
the work, so most audio windows are as short as their clips. But a model that never trains on silence forgets how to
ignore it, and the export is an ordinary Whisper. So a small share of the clips get the whole 30 seconds, with silence
before and after the speech. A hash of the clip and the job's seed decide which, so a clip's loss depends on no other.

An audio window is stored as its log-mel spectrogram, with one byte for each value. The byte 0 stands for padding.
"""

import math
import unicodedata
import zlib
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
import py3langid
import torch
from numpy.typing import NDArray
from torch import Tensor

from hydra_node.compute.data.feeds import Feed
from hydra_node.compute.data.sampler import Indices
from hydra_node.compute.data.samples import split_order
from hydra_node.datasets import audio, sharded
from hydra_node.datasets.columns import Column, Row, with_role
from hydra_node.events import with_progress
from hydra_node.models.draft import IGNORE_INDEX, token_loss
from hydra_node.models.exported.recognizer import amplify
from hydra_node.models.huggingface.tasks import whisper
from hydra_node.models.huggingface.tasks.preprocessor import Batch, Preprocessor, required
from hydra_node.models.huggingface.tasks.text import token_label_feed
from hydra_node.models.options import InvalidRequestError

MAX_UNSEEN_TOKENS = 0.02
"""A speech job limits Whisper to the tokens of its transcripts only if new sentences would rarely need other tokens.

This is the largest acceptable estimate of the fraction of a new sentence's tokens that are such others.
"""
_PROBED_CLIPS = 12
_PROBED_TOKENS = 32
_HEARD_LANGUAGES = 3

POSITIONS_PER_SECOND = 50
"""The length of the sequence in Whisper's encoder for each second of sound. A position covers two 10 ms frames."""
WHOLE_WINDOW = audio.MAX_SECONDS * POSITIONS_PER_SECOND
"""The number of encoder positions in Whisper's full 30 seconds."""

_SAMPLES_PER_POSITION = audio.SAMPLE_RATE // POSITIONS_PER_SECOND
_END_POSITIONS = 12  # of padding after every clip, by which the model knows that the speech is over
_MAX_WHOLE_SHARE = 0.1
_WHOLE_WORK = 0.4  # the positions of all clips that are padded to 30 s, relative to those of all clips
_MIN_WHOLE_CLIPS = 16
_MAX_PAUSE_SECONDS = 4.0
_ROOM_NOISE_DECIBELS = (-90, -50)  # from digital silence to a quiet room, relative to full scale

# Whisper's features span 2 units, or 80 dB, below a window's loudest value, but never go below -1.5.
_FEATURE_RANGE = 2.0
_LOWEST_FEATURE = -1.5
_LEVELS_PER_UNIT = 127
_BYTE_VALUES = [256**place for place in range(4)]  # of each byte in an int32


def speech_columns(columns: Sequence[Column]) -> tuple[str, str]:
    """Return the names of the column of recordings and of that of transcripts. Raises InvalidRequestError."""
    recordings = [column.name for column in with_role(columns, "input") if column.kind == "audio"]
    transcripts = [column.name for column in with_role(columns, "completion") if column.kind == "text"]
    if len(recordings) != 1 or len(transcripts) != 1:
        raise InvalidRequestError(
            "transcription needs one column of recordings and one of transcripts",
            remedy="put the recordings into a folder with a metadata.csv that has the columns file_name and text",
        )
    return recordings[0], transcripts[0]


def choose_vocabulary(transcripts: Sequence[Sequence[int]]) -> set[int] | None:
    """Return the token IDs to which a speech job limits its loss and its export, or None if it needs all of Whisper's.

    Whisper spells a language that it hardly knows with about a thousand of its 50,000 tokens. Leaving out the others
    saves a fifth of the training time, and keeps the export from slipping into another language.

    The result is the tokens of the `transcripts`, unless more than MAX_UNSEEN_TOKENS of a new sentence's tokens are
    expected to be missing from them. That happens with few transcripts, or in a language that Whisper knows well. The
    missing fraction is estimated as the fraction of tokens that occur in only one transcript (Good 1953, "The
    population frequencies of species").
    """
    # Many speakers read the same sentences. Each counts once and as much as any other, however long it is.
    sentences = set(map(tuple, transcripts))
    counts = Counter(token for sentence in sentences for token in set(sentence))
    unique_shares = [sum(counts[token] == 1 for token in sentence) / len(sentence) for sentence in sentences]
    return set(counts) if np.mean(unique_shares) <= MAX_UNSEEN_TOKENS else None


class Transcription(Preprocessor):
    """The task of transcribing speech with Whisper. A sample is a clip's log-mel spectrogram and its transcript's
    tokens.
    """

    READS_PADDING = True
    ESTIMATED_ROWS = 64

    def adapt(self, data: sharded.DatasetReader, rows: Indices) -> None:
        """Read the training clips, and choose Whisper's language token, vocabulary and decoding settings to suit them.

        This also decides which share of the clips is padded to the full 30 seconds.
        """
        self._recording, self._transcript = speech_columns(self.columns)
        self.processor = whisper.load_processor(self.model, self.folder)

        language = self._choose_language(data, rows)
        self._prefix = whisper.prefix_tokens(self.model, language)

        clips = [
            (len(required(row, self._recording)) / audio.SAMPLE_RATE, self._tokenize(row))
            for row in with_progress(data.read(np.sort(rows)), len(rows), "measuring the recordings", "clips")
        ]
        # If no row is usable, `encode` finds that out and says why.
        seconds, tokens = zip(*[each for each in clips if not self._reason_to_skip(each[1])] or clips, strict=True)
        self._padded_share = choose_padded_share(seconds)
        self._vocabulary = whisper.configure_decoding(self.model, language, choose_vocabulary(tokens))
        whisper.record_clip_lengths(self.model, seconds, [len(each) for each in tokens])
        if self._vocabulary:
            self.note(f"the model will write only the {len(self._vocabulary):,} pieces of words in the transcripts")

    def prepare(self) -> list[Feed]:
        config = self.model.config
        # A token passes through about as many weights in the decoder as a position does in the encoder.
        output_weights = len(self._vocabulary or range(config.vocab_size)) * config.d_model
        self.slot_cost = 1 + output_weights / self.model.get_encoder().num_parameters()
        return [*window_feeds(config.num_mel_bins), token_label_feed(config.vocab_size)]

    def encode(self, row: Row) -> Iterator[Row]:
        """Yield the spectrogram and the transcript's tokens of one row, or nothing if the transcript is unusable."""
        clip = required(row, self._recording)
        labels = self._tokenize(row)
        if reason := self._reason_to_skip(labels):
            self.changes[f"skipped because {reason}"] += 1
        else:
            self.targets += len(labels)
            yield self._window(clip, self._padded_share) | {"label": labels}

    def loss(self, model: Any, batch: Batch) -> dict[str, Tensor]:
        """Return the cross-entropy of each clip's transcript, summed over its tokens, under the key "loss".

        "correct" and "targets" count the correctly predicted tokens and all tokens. Each tensor has the shape (B,).
        """
        assert self.slots is not None
        sound = whisper.encode_sound(model, read_features(batch["input"], batch["levels"]))
        labels = batch["label"][:, : self.slots.count(sound.shape[1])]
        return transcript_loss(model, sound, self._prefix, labels, self._vocabulary)

    def _reason_to_skip(self, labels: Sequence[int]) -> str:
        """Return why a row with the transcript tokens `labels` is left out of training, or "" if the row is usable.

        A transcript that is too long is left out instead of shortened, which would teach the model to omit words.
        """
        *text, end = labels
        capacity = self.model.config.max_target_positions - len(self._prefix)
        max_tokens = min(capacity, self.options.max_length or capacity)
        if len(labels) > max_tokens:
            return f"the transcript has more than {max_tokens} tokens"
        if not text:
            return "the transcript is empty"
        return "the transcript spells out a control token, such as <|en|>" if max(text) >= end else ""

    def _window(self, clip: audio.Clip, padded_share: float) -> Row:
        return make_window(clip, self.processor.feature_extractor, padded_share, self.options.seed)

    def _tokenize(self, row: Row) -> list[int]:
        tokenizer = self.processor.tokenizer
        # A letter with an accent has two encodings, between which the model could only guess.
        words = unicodedata.normalize("NFC", row[self._transcript] or "").split()
        text = "".join(f" {word}" for word in words)  # Whisper writes a space before the first word too
        return [*tokenizer(text, add_special_tokens=False)["input_ids"], tokenizer.eos_token_id]

    def _choose_language(self, data: sharded.DatasetReader, rows: Indices) -> str | None:
        """Return the code of the language token to train with, or None for an English-only model."""
        known = whisper.language_tokens(self.model)
        given = self.options.target_language
        if given and given not in known:
            raise InvalidRequestError(
                f"the model has no token for the language {given!r}",
                expected=f"one of {', '.join(known)}" if known else "a multilingual model",
                remedy="omit --target-language: the model can learn a language without a token of its own",
            )
        if given or not known:
            return given
        if not self.has_weights:
            return next(iter(known))  # any token takes the same time
        probed = rows[split_order(self.options.seed, len(rows)).indices(0, min(len(rows), _PROBED_CLIPS))]
        language = self._detect_language(data.take(probed.tolist()))
        self.note(f"borrowing Whisper's token {language!r}, which fits best whatever the language (--target-language)")
        return language

    @torch.no_grad()
    def _detect_language(self, rows: Sequence[Row]) -> str:
        """Return the language under which the model finds these rows' transcripts likeliest.

        The candidates are those that the model hears, and the one that the text resembles. Neither source suffices:
        Whisper often mishears the language of single words, and the data's language may have no token at all.
        """
        model = self.model
        tokens = whisper.language_tokens(model)
        if (inherited := getattr(model.generation_config, "language", None)) in tokens:
            return str(inherited)  # all that an earlier job has taught the model follows this token
        windows = [self._window(row[self._recording], padded_share=0) for row in rows]
        batches = [[torch.tensor(window[name][None]) for name in ("input", "levels")] for window in windows]
        sounds = [whisper.encode_sound(model, read_features(*batch)) for batch in batches]
        start = torch.tensor([[model.generation_config.decoder_start_token_id]])
        logits: Any = sum(model(encoder_outputs=(sound,), decoder_input_ids=start).logits[0, 0] for sound in sounds)
        heard = sorted(tokens, key=lambda code: -float(logits[tokens[code]]))[:_HEARD_LANGUAGES]
        written, _ = py3langid.classify(" ".join(row[self._transcript] or "" for row in rows))
        transcripts = [torch.tensor([self._tokenize(row)[:_PROBED_TOKENS]]) for row in rows]

        def loss_under(code: str) -> float:
            prefix = whisper.prefix_tokens(model, code)
            pairs = zip(sounds, transcripts, strict=True)
            return sum(float(transcript_loss(model, sound, prefix, labels)["loss"]) for sound, labels in pairs)

        return min((code for code in tokens if code in (*heard, written)), key=loss_under)


def transcript_loss(
    model: Any, sound: Tensor, prefix: Sequence[int], labels: Tensor, vocabulary: Sequence[int] | None = None
) -> dict[str, Tensor]:
    """Return Whisper's cross-entropy for each transcript, summed over its tokens, in the form of `token_loss`.

    Args:
        model: A Whisper model, possibly with adapters.
        sound: The encoder's output, of shape (B, positions, width).
        prefix: The control tokens that precede every transcript.
        labels: The transcripts' tokens, padded with IGNORE_INDEX, of shape (B, length).
        vocabulary: The only tokens among which the model chooses, or None for all. Other labels do not count.
    """
    tokens = labels.clamp(min=0)  # no target attends to the padding, so any token may stand for it
    inputs = torch.cat([torch.tensor([prefix]).expand(len(labels), -1), tokens[:, :-1]], dim=1)
    decoded = model.get_decoder()(input_ids=inputs, encoder_hidden_states=sound, use_cache=False)
    hidden = decoded.last_hidden_state[:, len(prefix) - 1 :]
    output = model.get_output_embeddings()
    if vocabulary is None:
        return token_loss(output(hidden), labels)
    places = np.full(len(output.weight), IGNORE_INDEX)
    places[vocabulary] = np.arange(len(vocabulary))
    targets = torch.where(labels == IGNORE_INDEX, IGNORE_INDEX, torch.tensor(places.tolist())[tokens])
    rows = output.weight.index_select(0, torch.tensor(vocabulary))
    return token_loss(hidden @ rows.to(hidden.dtype).T, targets)


def choose_padded_share(seconds: Sequence[float]) -> float:
    """Return the fraction of the training clips to pad with silence to Whisper's full 30 seconds.

    The other clips keep about their own length, which is faster. Some must be padded, or the model would forget how to
    ignore silence. The fraction is usually a tenth. It is lower for short clips, whose padding would dominate the work,
    and up to a fifth if there are only a few clips.

    Args:
        seconds: The duration of each training clip.
    """
    affordable = _WHOLE_WORK * float(np.mean(seconds)) / audio.MAX_SECONDS
    needed = min(_MIN_WHOLE_CLIPS / len(seconds), 2 * _MAX_WHOLE_SHARE)
    return max(needed, min(affordable, _MAX_WHOLE_SHARE))


def window_feeds(mel_bins: int) -> list[Feed]:
    """Return the types and shapes of the two fields of a sample in which `make_window` stores a clip's spectrogram.

    "input" is a sequence with one element for every two frames. The element holds their `2 * mel_bins` values,
    quantized to one byte each and packed four to an int32. "levels" holds the two log-mel values that the lowest bytes
    decode to: that of silence, and that of padding.
    """
    return [
        Feed(name="input", dtype="int32", shape=(2 * mel_bins // 4,), padding=0),
        Feed(name="levels", dtype="float32", shape=(2,)),
    ]


def make_window(clip: audio.Clip, extractor: Any, padded_share: float, seed: int) -> Row:
    """Convert a recording to the quantized log-mel spectrogram that Whisper is trained on.

    Args:
        clip: The recording.
        extractor: Whisper's feature extractor.
        padded_share: The probability that the clip is padded to 30 seconds, instead of keeping about its own length.
        seed: The job's seed.

    Returns:
        The fields "input" and "levels" of a sample, which `read_features` turns back into a spectrogram.
    """
    random = np.random.default_rng([seed, zlib.crc32(audio.to_bytes(clip))])
    waveform = amplify(audio.to_waveform(clip))  # as the export does
    is_whole = random.random() < padded_share
    if is_whole:
        waveform = _add_pauses(waveform, random)
    # Two more positions let the last frames fade into the silence, as they do in a whole window.
    heard = min(WHOLE_WINDOW, math.ceil(len(waveform) / _SAMPLES_PER_POSITION) + 2)
    extracted = extractor(waveform, sampling_rate=audio.SAMPLE_RATE, max_length=heard * _SAMPLES_PER_POSITION)
    features = extracted["input_features"][0].T

    silence = max(float(features.max()) - _FEATURE_RANGE, _LOWEST_FEATURE)
    positions = WHOLE_WINDOW if is_whole else min(WHOLE_WINDOW, heard + _END_POSITIONS)
    levels = np.zeros((2 * positions, features.shape[1]), np.uint8)
    levels[: len(features)] = np.rint(1 + (features - silence) * _LEVELS_PER_UNIT).clip(1, 255)
    # transformers pads the sound with silence, whereas faster-whisper and OpenAI's own code pad its features with 0.
    padding = random.choice([silence, 0.0])
    return {"input": levels.reshape(positions, -1).view("<i4"), "levels": np.array([silence, padding], np.float32)}


def read_features(packed: Tensor, levels: Tensor) -> Tensor:
    """Unpack a batch of spectrograms that `make_window` stored into Whisper's input features (B, mel bins, frames).

    `packed` and `levels` are the fields "input" and "levels" of B samples.
    """
    stored = torch.stack([packed // value % 256 for value in _BYTE_VALUES], dim=-1)
    frames = stored.reshape(len(packed), 2 * packed.shape[1], -1).to(levels.dtype)
    silence, padding = levels[:, 0, None, None], levels[:, 1, None, None]
    return torch.where(frames == 0, padding, silence + (frames - 1) / _LEVELS_PER_UNIT).transpose(1, 2)


def _add_pauses(waveform: NDArray[np.float32], random: np.random.Generator) -> NDArray[np.float32]:
    """Add faint noise of random length before and after the speech, within a total of 30 seconds."""
    room = (audio.MAX_SAMPLES - len(waveform)) / 2
    before, after = random.uniform(0, min(room, _MAX_PAUSE_SECONDS * audio.SAMPLE_RATE), 2).astype(int)
    noise = 10 ** (random.uniform(*_ROOM_NOISE_DECIBELS) / 20)
    return np.concatenate([random.normal(0, noise, before), waveform, random.normal(0, noise, after)], dtype=np.float32)

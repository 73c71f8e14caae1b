"""Transcription: write what is said in a clip, with Whisper."""

import math
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
import py3langid
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.nn.utils.rnn import pad_sequence

from hydra_node.compute.data.feeds import Feed
from hydra_node.compute.data.samples import split_order
from hydra_node.datasets import audio, sharded
from hydra_node.datasets.columns import Row, with_role
from hydra_node.models.draft import IGNORE_INDEX, token_loss
from hydra_node.models.huggingface.tasks import whisper
from hydra_node.models.huggingface.tasks.base import Batch, Preprocessor, required
from hydra_node.models.huggingface.tasks.text import token_label_feed
from hydra_node.models.options import InvalidRequestError

_MIN_WINDOW_SECONDS = 2
_HEADROOM = 1.25  # for speakers who are slower than any in the data
_USUAL_QUANTILE = 0.98
_OUTLIER_RATIO = 2
_PROBED_CLIPS = 12
_PROBED_TOKENS = 32
_HEARD_LANGUAGES = 3
_SPARE_TOKENS = 16
# Whisper's features lie between -1.5 and about 2. They are stored as bytes, in steps of 0.6 dB.
_SILENCE = -1.5
_LEVELS_PER_UNIT = 64


def choose_window(durations: Sequence[float]) -> int:
    """Return the seconds to which clips of these `durations`, in seconds, are padded.

    Every clip costs as much as the window. So a few that are far longer than all others, as when somebody forgot to
    stop recording, do not count.
    """
    usual = float(np.quantile(durations, _USUAL_QUANTILE, method="higher"))
    longest = max(each for each in durations if each <= _OUTLIER_RATIO * usual)
    return min(audio.MAX_SECONDS, max(_MIN_WINDOW_SECONDS, math.ceil(_HEADROOM * longest)))


class Transcription(Preprocessor):
    """Stores a clip's log-mel spectrogram for the encoder, and its transcript's tokens for the decoder."""

    def adapt(self, data: sharded.DatasetReader) -> None:
        """Choose the model's window and language."""
        recordings = [column.name for column in with_role(self.columns, "input") if column.kind == "audio"]
        transcripts = [column.name for column in with_role(self.columns, "completion") if column.kind == "text"]
        if len(recordings) != 1 or len(transcripts) != 1:
            raise InvalidRequestError(
                "transcription needs one column of recordings and one of transcripts",
                remedy="put the recordings into a folder with a metadata.csv that has the columns file_name and text",
            )
        [self._recording], [self._transcript] = recordings, transcripts

        seconds = self.options.max_seconds or self._default_window(data)
        whisper.resize_window(self.model, seconds)
        self.processor = whisper.load_processor(self.model, self.folder)
        self.note(f"the model and its export read {seconds} seconds of sound at a time (see --max-seconds)")

        language = self._choose_language(data)
        self._prefix = whisper.prefix_tokens(self.model, language)
        whisper.fit_decoding(self.model, self.processor.tokenizer, language)

    def prepare(self) -> list[Feed]:
        config = self.model.config
        self._capacity = config.max_target_positions - len(self._prefix)
        # A position in the encoder passes through fewer weights than a token, for which there is the vocabulary too.
        position_cost = self.model.get_encoder().num_parameters() / self.model.get_decoder().num_parameters()
        self.fixed_tokens = math.ceil(config.max_source_positions * position_cost)
        shape = (config.num_mel_bins, self.processor.feature_extractor.nb_max_frames)
        return [Feed(name="input", dtype="float32", shape=shape), token_label_feed(config.vocab_size)]

    def encode(self, row: Row) -> Iterator[Row]:
        clip = required(row, self._recording)
        *text, end = labels = self._tokenize(row)
        seconds = whisper.window_seconds(self.model)
        max_tokens = min(self._capacity, self.options.max_length or self._capacity)
        # Nothing is cut to fit: the model would learn to invent words, or to omit them.
        if len(clip) > seconds * audio.SAMPLE_RATE:
            self.changes[f"skipped because the clip is longer than {seconds} seconds (see --max-seconds)"] += 1
        elif len(labels) > max_tokens:
            self.changes[f"skipped because the transcript has more than {max_tokens} tokens"] += 1
        elif not text:
            self.changes["skipped because the transcript is empty"] += 1
        elif max(text) >= end:
            self.changes["skipped because the transcript spells out a control token, such as <|en|>"] += 1
        else:
            self.targets += len(labels)
            self._allow_length(len(labels))
            yield {"input": self._spectrogram(clip), "label": labels}

    def loss(self, model: Any, batch: Batch) -> dict[str, Tensor]:
        return transcript_loss(model, encode_sound(model, batch["input"]), self._prefix, batch["label"])

    def _describe_input(self, values: Any) -> str:
        return f"(spectrogram {list(values.shape)})"

    def _describe_label(self, label: Any) -> str:
        return str(self.processor.tokenizer.decode(label.tolist()))

    def _spectrogram(self, clip: audio.Clip) -> NDArray[np.uint8]:
        extracted = self.processor.feature_extractor(audio.to_waveform(clip), sampling_rate=audio.SAMPLE_RATE)
        levels = (extracted["input_features"][0] - _SILENCE) * _LEVELS_PER_UNIT
        return np.asarray(np.rint(levels).clip(0, 255), np.uint8)

    def _tokenize(self, row: Row) -> list[int]:
        tokenizer = self.processor.tokenizer
        words = (row[self._transcript] or "").split()
        text = "".join(f" {word}" for word in words)  # Whisper writes a space before the first word too
        return [*tokenizer(text, add_special_tokens=False)["input_ids"], tokenizer.eos_token_id]

    def _allow_length(self, tokens: int) -> None:
        """Let the export write well beyond a transcript's length. The limit ends a model that repeats itself."""
        settings = self.model.generation_config
        wanted = max(settings.max_length or 0, 2 * tokens + _SPARE_TOKENS)
        settings.max_length = min(self._capacity, wanted)  # with max_new_tokens, every call would log a warning

    def _default_window(self, data: sharded.DatasetReader) -> int:
        seconds = choose_window([len(required(row, self._recording)) / audio.SAMPLE_RATE for row in data])
        inherited = whisper.window_seconds(self.model)
        if inherited < audio.MAX_SECONDS:  # an earlier job's model must still fit that job's clips
            return max(seconds, inherited)
        return seconds

    def _choose_language(self, data: sharded.DatasetReader) -> str | None:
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
        probed = split_order(self.options.seed, len(data)).indices(0, min(len(data), _PROBED_CLIPS))
        language = self._detect_language(data.take(probed.tolist()))
        self.note(f"of Whisper's languages, {language!r} fits the data best (see --target-language)")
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
        spectrograms = [torch.tensor(self._spectrogram(row[self._recording])[None]) for row in rows]
        sound = torch.cat([encode_sound(model, each.to(model.dtype)) for each in spectrograms])
        start = torch.full((len(rows), 1), model.generation_config.decoder_start_token_id)
        logits = model(encoder_outputs=(sound,), decoder_input_ids=start, use_cache=False).logits.sum(dim=(0, 1))
        heard = sorted(tokens, key=lambda code: -float(logits[tokens[code]]))[:_HEARD_LANGUAGES]
        written, _ = py3langid.classify(" ".join(row[self._transcript] or "" for row in rows))

        transcripts = [torch.tensor(self._tokenize(row)[:_PROBED_TOKENS]) for row in rows]
        labels = pad_sequence(transcripts, batch_first=True, padding_value=IGNORE_INDEX)

        def loss_under(code: str) -> float:
            return float(transcript_loss(model, sound, whisper.prefix_tokens(model, code), labels)["loss"].sum())

        return min((code for code in tokens if code in (*heard, written)), key=loss_under)


def encode_sound(model: Any, spectrograms: Tensor) -> Any:
    """Return the encoder's output (B, positions, width) for stored spectrograms (B, mel bins, frames)."""
    return model.get_encoder()(spectrograms / _LEVELS_PER_UNIT + _SILENCE).last_hidden_state


def transcript_loss(model: Any, sound: Tensor, prefix: Sequence[int], labels: Tensor) -> dict[str, Tensor]:
    """Return the `token_loss` of `labels` (B, length), which follow `prefix`, given the encoded `sound`."""
    earlier = labels[:, :-1].clamp(min=0)  # no target attends to the padding, so any token may stand for it
    tokens = torch.cat([torch.tensor([prefix]).expand(len(labels), -1), earlier], dim=1)
    hidden = model.get_decoder()(input_ids=tokens, encoder_hidden_states=sound, use_cache=False).last_hidden_state
    return token_loss(model.get_output_embeddings()(hidden[:, len(prefix) - 1 :]), labels)

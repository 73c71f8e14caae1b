"""The task of speech recognition: fine-tune Whisper to write what is said in a clip."""

import unicodedata
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
import py3langid
import torch
from torch import Tensor

from hydra_node.compute.data.feeds import Feed
from hydra_node.compute.data.sampler import Indices
from hydra_node.compute.data.samples import split_order
from hydra_node.datasets import audio, sharded
from hydra_node.datasets.columns import Row, with_role
from hydra_node.events import with_progress
from hydra_node.models.draft import IGNORE_INDEX, token_loss
from hydra_node.models.huggingface.tasks import audio_windows, whisper
from hydra_node.models.huggingface.tasks.preprocessor import Batch, Preprocessor, required
from hydra_node.models.huggingface.tasks.text import token_label_feed
from hydra_node.models.options import InvalidRequestError

MAX_UNSEEN_TOKENS = 0.02
"""The largest expected share of a new transcript's tokens that may lie outside a limited vocabulary."""
_PROBED_CLIPS = 12
_PROBED_TOKENS = 32
_HEARD_LANGUAGES = 3


def choose_vocabulary(transcripts: Sequence[Sequence[int]]) -> set[int] | None:
    """Return the token IDs to which a speech job limits its loss and its export, or None if it needs all of Whisper's.

    Whisper spells a language that it hardly knows with a thousand of its 50,000 tokens. Leaving out the others saves a
    fifth of the training, and keeps the export from slipping into another language. But in a language that it knows, or
    with few `transcripts`, new sentences need new tokens. Their share is about that of the tokens which occur in only
    one sentence so far (Good 1953, "The population frequencies of species").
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

    def adapt(self, data: sharded.DatasetReader, rows: Indices) -> None:
        """Read the training clips, and choose Whisper's language token, vocabulary and decoding settings to suit them.

        This also decides which share of the clips is padded to the full 30 seconds.
        """
        recordings = [column.name for column in with_role(self.columns, "input") if column.kind == "audio"]
        transcripts = [column.name for column in with_role(self.columns, "completion") if column.kind == "text"]
        if len(recordings) != 1 or len(transcripts) != 1:
            raise InvalidRequestError(
                "transcription needs one column of recordings and one of transcripts",
                remedy="put the recordings into a folder with a metadata.csv that has the columns file_name and text",
            )
        [self._recording], [self._transcript] = recordings, transcripts
        self.processor = whisper.load_processor(self.model, self.folder)

        language = self._choose_language(data, rows)
        self._prefix = whisper.prefix_tokens(self.model, language)

        clips = [
            (len(required(row, self._recording)) / audio.SAMPLE_RATE, self._tokenize(row))
            for row in with_progress(data.read(np.sort(rows)), len(rows), "measuring the recordings", "clips")
        ]
        # If no row is usable, `encode` finds that out and says why.
        seconds, tokens = zip(*[each for each in clips if not self._reason_to_skip(each[1])] or clips, strict=True)
        self._padded_share = audio_windows.choose_padded_share(seconds)
        self._vocabulary = whisper.configure_decoding(self.model, language, choose_vocabulary(tokens))
        whisper.record_clip_lengths(self.model, seconds, [len(each) for each in tokens])
        if self._vocabulary:
            self.note(f"the model will write only the {len(self._vocabulary):,} pieces of words in the transcripts")

    def prepare(self) -> list[Feed]:
        config = self.model.config
        # A token passes through about as many weights in the decoder as a position does in the encoder.
        output_weights = len(self._vocabulary or range(config.vocab_size)) * config.d_model
        self.slot_cost = 1 + output_weights / self.model.get_encoder().num_parameters()
        return [*audio_windows.window_feeds(config.num_mel_bins), token_label_feed(config.vocab_size)]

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
        """Return the cross-entropy of each clip's transcript, summed over its tokens, in the form of `token_loss`."""
        assert self.slots is not None
        sound = whisper.encode_sound(model, audio_windows.read_features(batch["input"], batch["levels"]))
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
        return audio_windows.make_window(clip, self.processor.feature_extractor, padded_share, self.options.seed)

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
        sounds = [whisper.encode_sound(model, audio_windows.read_features(*batch)) for batch in batches]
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

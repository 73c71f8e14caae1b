"""Prepare a job that teaches w2v-BERT to write a language's letters. Start reading at `draft`.

A *quick* job trains only a head above the frozen encoder. The default job also tunes the encoder's top with LoRA.
Each clip is a micro-batch of its own, so that a machine can keep what the frozen layers have made of it.
"""

import bisect
import math
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import py3langid
import transformers
from torch import Tensor

from hydra_node.compute.data.feeds import Feed
from hydra_node.compute.data.sampler import Indices
from hydra_node.compute.engine.manifest import Bucket
from hydra_node.compute.exact.seeding import seeded
from hydra_node.datasets import audio
from hydra_node.datasets.audio.pseudonyms import Pseudonyms
from hydra_node.datasets.columns import Row, abbreviate
from hydra_node.datasets.sharded import DatasetReader
from hydra_node.events import with_progress
from hydra_node.ipfs.blocks import Blocks
from hydra_node.models.draft import Draft
from hydra_node.models.exported.ctc_decoding import features_of
from hydra_node.models.huggingface import base_model
from hydra_node.models.huggingface.samples import store_rows
from hydra_node.models.huggingface.tasks.preprocessor import Batch, Preprocessor, UnusableRowError, required
from hydra_node.models.huggingface.tasks.transcription import speech_columns
from hydra_node.models.hyperparameters import ctc_defaults
from hydra_node.models.options import DEFAULT_MEMORY, InvalidRequestError, Note, TrainingOptions
from hydra_node.models.recipe import (
    SMALL_SPEECH_MODEL,
    SPEECH_MODEL_GIGABYTES,
    ClipLengths,
    CtcLayout,
    Task,
    TransformersRecipe,
    Variant,
)
from hydra_node.models.speech import loading, network
from hydra_node.models.speech.alphabet import Spelling, frames_needed
from hydra_node.system.terminal import preview_text

LORA_RANK = 4
LENGTHS = (48, 64, 80, 96, 112, 128, 160, 192, 224, 256, 320, 384, 448, 512, 640, 768, 896, 1024, 1280, 1504)
"""The numbers of frames to which clips are padded.

They do not depend on the data, so that the frozen layers' results for a clip also serve a later job with more clips.
"""
_MIN_SAVED_FRAMES = 600  # of padding in each pass, for which it pays to trace one more length
_FRAME_VALUES = 160
_FRAMES_PER_SECOND = 50
_AIMED_BYTES = 2.8e9  # with which the whole process stays below 4 GB

# Costs in units of one layer's forward pass.
_TUNED_LAYER_COST, _HEAD_COST, _SMALL_MODEL_COST, _CLIP_OVERHEAD_FRAMES = 2.3, 0.4, 3.5, 16


def is_encoder(folder: Path) -> bool:
    """Return whether a model's folder holds a w2v-BERT, which a job gives a CTC output."""
    return bool(base_model.read_config(folder).model_type == "wav2vec2-bert")


def draft(
    ipfs: Blocks,
    located: tuple[Path, Mapping[str, str]],
    data: DatasetReader,
    options: TrainingOptions,
    note: Note,
    *,
    pseudonyms: Pseudonyms | None = None,
    is_estimate: bool = False,
) -> Draft:
    """Prepare a speech job on a w2v-BERT model. `finetuning.draft` describes the arguments.

    Raises:
        InvalidRequestError: The data or the options do not suit the model.
        UnsupportedModelError: The model cannot be loaded.
    """
    folder, origin = located
    options.reject_changed("a w2v-BERT model", "head_only", "image_size", "browsers")
    if options.lora == 0:
        what = "w2v-BERT is too large to train all of its weights"
        raise InvalidRequestError(what, remedy=f"omit --lora 0, or pass --model {SMALL_SPEECH_MODEL}")
    is_shapes_only = is_estimate and not base_model.has_weights(folder)
    encoder = loading.load_encoder(folder, is_shapes_only=is_shapes_only)
    transcription = CtcTranscription(encoder, folder, data.columns, options, note)
    defaults = ctc_defaults(len(data), is_quick=options.quick)
    samples = store_rows(
        ipfs, data, transcription, Task.TRANSCRIPTION, defaults, pseudonyms=pseudonyms, is_estimate=is_estimate
    )

    layers, layout = encoder.config.num_hidden_layers, transcription.layout
    rank = 0 if options.quick else options.lora or LORA_RANK
    with seeded(options.seed):
        module = network.CtcNetwork(encoder, len(layout.letters), _tuned_layers(layers, options.quick), rank).train()
    if layout.is_continued and not is_shapes_only:
        loading.load_head(module, folder)
    recipe = TransformersRecipe(Task.TRANSCRIPTION, rank, options.quick, columns=data.used_columns(), ctc=layout)
    summary = f"{origin['model'][:160]} ({recipe.task}, {recipe.describe()})"
    return replace(
        samples.draft(module, recipe, origin, summary),
        buckets=[Bucket(length=each, rows=1, cost=each + _CLIP_OVERHEAD_FRAMES) for each in transcription.label_slots],
        variants=_variants(layers, len(data), is_quick=options.quick),
        aimed_bytes=_AIMED_BYTES if options.memory <= DEFAULT_MEMORY else math.inf,
        is_proven=True,
        is_shapes_only=is_shapes_only,
    )


def _tuned_layers(layers: int, is_quick: bool) -> int:
    return 0 if is_quick else layers - layers // 2


def _variants(layers: int, rows: int, *, is_quick: bool) -> list[Variant]:
    """Estimate the quick job, the default job and the smallest Whisper, relative to the job that is planned."""
    frozen = {quick: layers - _tuned_layers(layers, quick) for quick in (True, False)}
    costs = {quick: count + _TUNED_LAYER_COST * (layers - count) + _HEAD_COST for quick, count in frozen.items()}
    passes = {quick: ctc_defaults(rows, is_quick=quick).epochs for quick in frozen}
    own = [
        Variant(
            is_quick=quick,
            is_planned=quick == is_quick,
            relative_cost=costs[quick] / costs[is_quick],
            frozen_share=frozen[quick] / costs[quick],
            relative_passes=passes[quick] / passes[is_quick],
            gigabytes=SPEECH_MODEL_GIGABYTES,
        )
        for quick in frozen
    ]
    small = Variant(
        model=SMALL_SPEECH_MODEL, relative_cost=_SMALL_MODEL_COST / costs[is_quick], gigabytes=2, fits_tabs=True
    )
    return [small, *own]


def choose_lengths(frames: Counter[int]) -> list[int]:
    """Return those of LENGTHS that are worth tracing, given the number of clips with each number of `frames`."""
    clips = Counter[int]()
    for length, count in frames.items():
        clips[LENGTHS[bisect.bisect_left(LENGTHS, length)]] += count
    *shorter, longest = sorted(clips)
    chosen = [longest]
    for length in reversed(shorter):
        if clips[length] * (chosen[0] - length) >= _MIN_SAVED_FRAMES:
            chosen.insert(0, length)
    return chosen


class CtcTranscription(Preprocessor):
    """The task of transcribing speech letter by letter. A sample is a clip's spectrogram and its letters' numbers.

    Attributes:
        layout: The model's letters and sizes, which `adapt` sets.
        label_slots: The most letters that a clip has, by the length to which it is padded. `fit_slots` sets them.
    """

    ESTIMATED_ROWS = 48

    layout: CtcLayout
    label_slots: dict[int, int]

    def adapt(self, data: DatasetReader, rows: Indices) -> None:
        """Read the training clips, and choose the letters that the model writes. An earlier job's keep their places."""
        self._recording, self._transcript = speech_columns(self.columns)
        read = with_progress(data.read(np.sort(rows)), len(rows), "measuring the recordings", "clips")
        clips = [(len(required(row, self._recording)) / audio.SAMPLE_RATE, row[self._transcript] or "") for row in read]
        seconds, texts = zip(*clips, strict=True)
        self._adapted_clips = len(rows)
        self._spelling = Spelling.of(texts)
        earlier = loading.earlier_settings(self.folder)
        known = earlier.letters if earlier else " "
        new = sorted(set("".join(map(self._spelling.spell, texts))).difference(known))
        if not (new or earlier):
            raise InvalidRequestError("the transcripts have no letters", remedy="name their column with --completion")
        if new and earlier:
            self.note(f"the model learns new letters: {abbreviate(new, 20)}")
        config = self.model.config
        self.layout = CtcLayout(
            letters=known + "".join(new),
            heads=config.num_attention_heads,
            left_positions=config.left_max_position_embeddings,
            clip_lengths=_clip_lengths(seconds, earlier.clip_lengths if earlier else {}),
            is_continued=bool(earlier),
            language=self.options.target_language or py3langid.classify(" ".join(dict.fromkeys(texts))[:20_000])[0],
        )
        self._numbers = {letter: number for number, letter in enumerate(self.layout.letters, 1)}
        self._extractor = transformers.SeamlessM4TFeatureExtractor()

    def prepare(self) -> list[Feed]:
        return [
            Feed(name="input", dtype="int32", shape=(_FRAME_VALUES,), minimum=-127, maximum=127, padding=0),
            Feed(name="frames", dtype="int32", minimum=network.LOST_FRAMES + 1, maximum=LENGTHS[-1]),
            Feed(name="label", dtype="int32", minimum=0, maximum=len(self.layout.letters), padding=0),
        ]

    def encode(self, row: Row) -> Iterator[Row]:
        """Yield the sample of one row. Raises UnusableRowError if the clip is too short for its transcript."""
        text = row[self._transcript] or ""
        # Only a held-out row can have a letter that the model lacks.
        letters = "".join(filter(self._numbers.__contains__, self._spelling.spell(text)))
        if not letters.strip() or len(letters) > (self.options.max_length or math.inf):
            self.changes["skipped because the transcript is " + ("too long" if letters.strip() else "empty")] += 1
            return
        features = features_of(audio.to_waveform(required(row, self._recording)), self._extractor)
        if frames_needed(letters) > len(features) - network.LOST_FRAMES:
            raise UnusableRowError(
                f"{len(features) / _FRAMES_PER_SECOND:.1f} s of speech are too short for the {len(letters):,} letters "
                f"of {preview_text(text, 40)}"
            )
        self.targets += len(letters)
        levels = np.rint(features * network.FEATURE_LEVELS).clip(-127, 127).astype(np.int8)
        yield {"input": levels, "frames": len(levels), "label": [self._numbers[each] for each in letters]}

    def fit_slots(self, samples: Iterator[Row], sizes: Counter[tuple[int, int]]) -> Iterator[Row]:
        weight = max(1, self._adapted_clips // sizes.total())  # in an estimate, each clip stands for several
        lengths = choose_lengths(Counter(weight * [length for length, _ in sizes.elements()]))
        # A clip may go into any bucket that holds it.
        self.label_slots = {each: max(count for length, count in sizes if length <= each) for each in lengths}
        return samples

    def loss(self, model: Any, batch: Batch) -> dict[str, Tensor]:
        return network.ctc_loss(model, batch, self.label_slots[batch["input"].shape[1]])


def _clip_lengths(seconds: Sequence[float], earlier: ClipLengths) -> ClipLengths:
    usual, longest = np.percentile(seconds, [50, 98])
    found: ClipLengths = {"usual_seconds": usual, "longest_seconds": min(longest, 2 * usual)}
    return {name: math.ceil(10 * max(value, earlier.get(name, 0))) / 10 for name, value in found.items()}

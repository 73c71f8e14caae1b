"""Does correcting the most doubted drafts teach the next model as much as correcting drafts at random?

    python -m benchmarks.corrections ARCHIVE [--clips 300] [--drafted 900] [--minutes 10] [--seeds 3] [--json OUT]

ARCHIVE is as for `benchmarks.recognizer`. The `first` model learns from the first rows of `train`, and drafts the next
ones. Ten minutes of those then get their true texts: the ones with the lowest confidence (`doubted`), or any
(`random`). For each seed, a new model learns from the first rows and the corrected ones, and is scored on `test`.

The models have the quick job's network, n-grams, decoding and confidence. So that the encoder runs once for all of
them, their heads are trained in torch, with AdamW. It takes most of an hour on one core.
"""

import argparse
import itertools
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import NamedTuple

import numpy as np
import torch
import transformers
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.recognizer import error_rows
from benchmarks.support import result
from harness import recognizers
from harness.recognizers import Recordings
from hydra_node.models.exported.ctc_decoding import Ngrams, beam_search, features_of
from hydra_node.models.exported.recognizer import RATE, read_sound
from hydra_node.models.huggingface import base_model
from hydra_node.models.hyperparameters import ctc_defaults
from hydra_node.models.recipe import SPEECH_MODEL
from hydra_node.models.speech.alignment import time_words
from hydra_node.models.speech.exact_layers import ExactLayers
from hydra_node.models.speech.loading import load_encoder
from hydra_node.models.speech.network import LOST_FRAMES, CtcNetwork
from hydra_node.models.speech.ngrams import arpa_lines
from hydra_node.system import allocator
from hydra_node.transcription import Utterance

MODE = result.Mode.LOCAL
_LEARNING_RATE = 2e-3
_NGRAM_WEIGHT, _LETTER_BONUS = 0.45, 1.0  # an export's, before held-out clips have tuned them


class Clip(NamedTuple):
    """The encoder's `states` (frames, width) for a recording."""

    states: Tensor
    text: str
    seconds: float


def encode(encoder: nn.Module, recordings: Recordings) -> Iterator[Clip]:
    extractor = transformers.SeamlessM4TFeatureExtractor()
    for number, (path, text) in enumerate(zip(recordings.paths, recordings.texts, strict=True)):
        if number % 100 == 0:
            print(f"encoding clip {number} of {len(recordings.paths)}", file=sys.stderr)
        sound = read_sound(str(path))
        states = encoder(torch.from_numpy(features_of(sound, extractor)[None])).last_hidden_state[0]
        yield Clip(states.half(), text, len(sound) / RATE)


class Model:
    """A head and n-grams, trained on some `clips` of an encoder with this `config`."""

    def __init__(self, config: transformers.PretrainedConfig, clips: Sequence[Clip], seed: int) -> None:
        torch.manual_seed(seed)
        letters = "".join(sorted({letter for clip in clips for letter in clip.text}))
        self._symbols = ["", *letters]
        self._ngrams = Ngrams(arpa_lines([clip.text for clip in clips], letters))
        nothing = SimpleNamespace(layer_norm=nn.Identity(), projection=nn.Identity())
        encoder = SimpleNamespace(
            config=config, feature_projection=nothing, encoder=SimpleNamespace(layers=nn.ModuleList())
        )
        self._network = CtcNetwork(encoder, len(letters), tuned=0, rank=0)
        self._train(clips)

    def _train(self, clips: Sequence[Clip]) -> None:
        defaults = ctc_defaults(len(clips), is_quick=True)
        order = torch.cat([torch.randperm(len(clips)) for _ in range(round(defaults.epochs))])
        batches = order.split(defaults.batch)
        optimizer = torch.optim.AdamW(self._network.parameters())
        schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, _LEARNING_RATE, len(batches), pct_start=0.1)
        for batch in ([clips[index] for index in each] for each in batches):
            frames = torch.tensor([len(clip.states) for clip in batch])
            states = nn.utils.rnn.pad_sequence([clip.states.float() for clip in batch], batch_first=True)
            labels = torch.tensor([self._symbols.index(letter) for clip in batch for letter in clip.text])
            lengths = torch.tensor([len(clip.text) for clip in batch])
            log_probs = self._network(states, frames).transpose(0, 1)
            optimizer.zero_grad()
            functional.ctc_loss(log_probs, labels, frames - LOST_FRAMES, lengths, zero_infinity=True).backward()
            nn.utils.clip_grad_norm_(self._network.parameters(), 1.0)
            optimizer.step()
            schedule.step()
        self._network.eval().requires_grad_(False)

    def draft(self, clip: Clip) -> Utterance:
        heard = self._network(clip.states[None].float(), torch.tensor([len(clip.states)]))[0].exp().numpy()
        text = beam_search(heard, self._symbols, self._ngrams, _NGRAM_WEIGHT, _LETTER_BONUS)
        words = time_words(heard, self._symbols, text, 0, ngrams=self._ngrams, weight=_NGRAM_WEIGHT)
        return Utterance(0, clip.seconds, text, words)


def first_minutes(clips: Sequence[Clip], order: Sequence[int], minutes: float) -> list[Clip]:
    """Return as many of the `clips` as last so many `minutes`, in the given `order`."""
    ends = itertools.accumulate(clips[index].seconds for index in order)
    return [clips[index] for index, end in zip(order, ends, strict=True) if end <= 60 * minutes]


def measure(data: Path, options: argparse.Namespace) -> Iterator[result.Row]:
    """Yield the errors of each contender, with one value for each seed."""
    encoder = load_encoder(base_model.locate(options.model, print)[0]).eval()
    encoder.feature_projection.float()
    encoder.encoder = ExactLayers(encoder.encoder.layers)
    recognizers.keep_first(data / "train", options.clips + options.drafted)
    test = recognizers.list_recordings(data / "test")
    clips, tested = (list(encode(encoder, each)) for each in (recognizers.list_recordings(data / "train"), test))
    known, drafted = clips[: options.clips], clips[options.clips :]

    def score(contender: str, models: Sequence[Model]) -> Iterator[result.Row]:
        heard = ([model.draft(clip).text for clip in tested] for model in models)
        for rows in zip(*(error_rows(options.archive.name, contender, test, each) for each in heard), strict=True):
            yield result.row(rows[0]["case"], contender, rows[0]["metric"], "", [row["median"] for row in rows])

    first = Model(encoder.config, known, seed=0)
    yield from score("first", [first])
    doubted = np.argsort([first.draft(clip).confidence or 0 for clip in drafted]).tolist()
    seeds = range(1, 1 + options.seeds)
    shuffled = [np.random.default_rng(seed).permutation(len(drafted)).tolist() for seed in seeds]
    for contender, orders in (("doubted", [doubted] * len(seeds)), ("random", shuffled)):
        corrected = (first_minutes(drafted, order, options.minutes) for order in orders)
        models = [Model(encoder.config, known + each, seed) for seed, each in zip(seeds, corrected, strict=True)]
        yield from score(contender, models)


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("archive", type=Path, metavar="ARCHIVE")
    parser.add_argument("--clips", type=int, default=300, metavar="N", help="the rows of the first model")
    parser.add_argument("--drafted", type=int, default=900, metavar="N", help="the rows that it drafts")
    parser.add_argument("--minutes", type=float, default=10, help="how much is corrected")
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--model", default=SPEECH_MODEL, help="a folder with another w2v-BERT, for a quick test")
    parser.add_argument("--json", type=Path, help="write the results to this file")
    options = parser.parse_args(arguments)
    MODE.announce()
    allocator.retain_freed_memory()
    torch.set_num_threads(1)
    rows = []
    with tempfile.TemporaryDirectory() as scratch:
        for row in measure(recognizers.unpack(options.archive, Path(scratch)), options):
            print(
                "{case:<26}{contender:<9}{metric:<17}{median:7.3f} ({min:.3f} to {max:.3f})".format(**row), flush=True
            )
            rows.append(row)
            result.write(options.json, "corrections", rows, ("torch", "transformers"), mode=MODE)


if __name__ == "__main__":
    main()

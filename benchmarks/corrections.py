"""Does correcting the most doubted drafts teach the next model as much as correcting drafts at random?

    python -m benchmarks.corrections ARCHIVE [--clips 300] [--drafted 900] [--minutes 10] [--seeds 3] [--json OUT]

ARCHIVE is as for `benchmarks.recognizer`. The `first` model learns from the first rows of `train`, and drafts the next
ones. Ten minutes of those then get their true texts: the ones with the lowest confidence (`doubted`), or any
(`random`). For each seed, a new model learns from the first rows and the corrected ones, and is scored on `test`.

The models have the quick job's network, optimizer, n-grams, decoding and confidence. So that the encoder runs once for
all of them, their heads' gradients come from torch. It takes most of an hour on one core.
"""

import argparse
import hashlib
import itertools
import tempfile
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace
from typing import NamedTuple

import joblib
import msgspec
import numpy as np
import safetensors.torch
import torch
import transformers
from rich.console import Console
from rich.progress import track
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.recognizer import error_rows
from benchmarks.support import result
from harness import recognizers
from harness.recognizers import Recordings
from hydra_node.compute.optim.optimizers import Optimizer
from hydra_node.compute.spec import OptimizerSpec
from hydra_node.models.exported.ctc_decoding import Ngrams, beam_search, features_of
from hydra_node.models.exported.recognizer import RATE, read_sound
from hydra_node.models.huggingface import base_model
from hydra_node.models.hyperparameters import ctc_defaults, optimizer_fields
from hydra_node.models.options import TrainingOptions
from hydra_node.models.recipe import SPEECH_MODEL
from hydra_node.models.speech.alignment import time_words
from hydra_node.models.speech.exact_layers import ExactLayers
from hydra_node.models.speech.loading import load_encoder
from hydra_node.models.speech.network import LOST_FRAMES, CtcNetwork
from hydra_node.models.speech.ngrams import arpa_lines
from hydra_node.system import allocator, filesystem
from hydra_node.transcription import Utterance

MODE = result.Mode.LOCAL
_NGRAM_WEIGHT, _LETTER_BONUS = 0.45, 1.0  # an export's, before held-out clips have tuned them


class Clip(NamedTuple):
    """The encoder's `states` (frames, width) for a recording."""

    states: Tensor
    text: str
    seconds: float


def encode(encoder: nn.Module, recordings: Recordings, folder: Path) -> list[Clip]:
    """Run the encoder on all cores, for those recordings whose states are not in the `folder` yet."""
    extractor = transformers.SeamlessM4TFeatureExtractor()
    folder.mkdir(parents=True, exist_ok=True)

    def one(path: Path, text: str) -> Clip:
        sound = read_sound(str(path))
        file = folder / hashlib.sha256(sound.tobytes()).hexdigest()
        if not file.exists():
            states = encoder(torch.from_numpy(features_of(sound, extractor)[None])).last_hidden_state[0]
            filesystem.write_private(file, safetensors.torch.save({"states": states.half()}))
        return Clip(safetensors.torch.load_file(file)["states"], text, len(sound) / RATE)

    with ThreadPoolExecutor(joblib.cpu_count(), initializer=torch.set_num_threads, initargs=(1,)) as pool:
        clips = pool.map(one, recordings.paths, recordings.texts)
        return list(track(clips, "encoding", len(recordings.paths), console=Console(stderr=True)))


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
        fields = optimizer_fields(TrainingOptions(), defaults, defaults.batch, len(batches))
        named = dict(self._network.named_parameters())
        weights = nn.utils.parameters_to_vector(named.values()).detach()
        nn.utils.vector_to_parameters(weights, named.values())  # which now share its memory
        settings = msgspec.convert(fields["optimizer"], OptimizerSpec)
        shapes = {name: tuple(each.shape) for name, each in named.items()}
        optimizer = Optimizer(settings, len(weights), len(batches), fields["max_grad_norm"], shapes)
        for step, batch in enumerate([clips[index] for index in each] for each in batches):
            frames = torch.tensor([len(clip.states) for clip in batch])
            states = nn.utils.rnn.pad_sequence([clip.states.float() for clip in batch], batch_first=True)
            labels = torch.tensor([self._symbols.index(letter) for clip in batch for letter in clip.text])
            lengths = torch.tensor([len(clip.text) for clip in batch])
            log_probs = self._network(states, frames).transpose(0, 1)
            loss = functional.ctc_loss(log_probs, labels, frames - LOST_FRAMES, lengths, 0, "sum", zero_infinity=True)
            gradient = nn.utils.parameters_to_vector(
                each.contiguous() for each in torch.autograd.grad(loss / lengths.sum(), list(named.values()))
            )
            optimizer.update(step, weights.numpy(), gradient.numpy())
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


def measure(data: Path, cache: Path, options: argparse.Namespace) -> Iterator[result.Row]:
    """Yield the errors of each contender, with one value for each seed."""
    encoder = load_encoder(base_model.locate(options.model, print)[0]).eval()
    encoder.feature_projection.float()
    encoder.encoder = ExactLayers(encoder.encoder.layers)
    recognizers.keep_first(data / "train", options.clips + options.drafted)
    test = recognizers.list_recordings(data / "test")
    cache /= Path(options.model).name
    tested, clips = (encode(encoder, each, cache) for each in (test, recognizers.list_recordings(data / "train")))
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
    parser.add_argument("--keep", type=Path, metavar="FOLDER", help="keep the encoder's states, and resume from them")
    parser.add_argument("--json", type=Path, help="write the results to this file")
    options = parser.parse_args(arguments)
    MODE.announce()
    allocator.retain_freed_memory()
    torch.set_num_threads(1)
    rows = []
    with tempfile.TemporaryDirectory() as scratch:
        data = recognizers.unpack(options.archive, Path(scratch, "data"))
        for row in measure(data, options.keep or Path(scratch), options):
            print(
                "{case:<26}{contender:<9}{metric:<17}{median:7.3f} ({min:.3f} to {max:.3f})".format(**row), flush=True
            )
            rows.append(row)
            result.write(options.json, "corrections", rows, ("torch", "transformers"), mode=MODE)


if __name__ == "__main__":
    main()

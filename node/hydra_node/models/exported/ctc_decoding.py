"""Transcribe recordings of any length with an exported CTC model and its n-gram model.

A job prepares its clips with `features_of`, and Hydra scores the model with `Recognizer`. The model's card and
`predict.py` copy this code, so the reported errors are those that a user gets.
"""

import functools
import json
import math
import unicodedata
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np

from hydra_node.models.exported.recognizer import FRAME, RATE, find_speech, moving_mean, split_at_pauses

MIN_FRAMES = 40  # of 20 ms. The layers above the encoder give fewer frames than they get, so a short clip is padded
SPACE = "\u2581"  # stands for the space in vocab.json and ngrams.arpa
NGRAMS_FILE, DECODING_FILE = "ngrams.arpa", "decoding.json"


def is_steady(sound: Any) -> bool:
    """Return whether a recording is only silence, hiss or hum: no band of its spectrum ever rises by 6 dB."""
    if len(sound) < RATE // 2 or not sound.any():
        return len(sound) < RATE // 20 or not sound.any()
    windows = np.diff(sound)[: (len(sound) - 1) // 512 * 512].reshape(-1, 512) * np.hanning(512).astype("f4")
    bands = (np.abs(np.fft.rfft(windows))[:, :128] ** 2).reshape(len(windows), 8, 16).sum(axis=2)
    smoothed = np.lib.stride_tricks.sliding_window_view(bands, 4, axis=0).mean(axis=2)
    return bool((smoothed.max(axis=0) <= 4 * np.percentile(smoothed, 20, axis=0)).all())


def is_voiced(sound: Any) -> bool:
    """Return whether a sound has the pitch of a voice, from 70 to 400 Hz, for at least 30 ms."""
    windows = np.lib.stride_tricks.sliding_window_view(np.pad(np.diff(sound), 320), 640)[::FRAME] * np.hanning(640)
    power = np.abs(np.fft.rfft(windows, 1024))[:, :128] ** 1.4  # up to 2 kHz, and flattened so that no formant rings
    correlation = np.fft.irfft(power, 1024)
    return bool((moving_mean(correlation[:, 40:230].max(axis=1) > 0.35 * correlation[:, 0], 3) > 0.9).any())


def without_pauses(sound: Any) -> slice:
    """Return the part of a clip that remains if the pauses before and after its speech are cut off."""
    start, end = 0, len(sound)
    speech = np.flatnonzero(find_speech(sound)[0])
    if len(speech):
        margin = min(30, 5 + (speech[-1] - speech[0]) // 5)
        start, end = max(0, speech[0] - margin) * FRAME, (speech[-1] + margin) * FRAME
    sounding = start + np.flatnonzero(sound[start:end])
    return slice(sounding[0], sounding[-1] + 1) if len(sounding) else slice(0, 0)


def features_of(sound: Any, extractor: Any) -> Any:
    """Return the model's input (frames, 160) for one clip, given its feature extractor from transformers.

    The extractor normalizes a clip as a whole, so pauses around the speech would change all frames, and are cut off.
    """
    sound = sound[without_pauses(sound)]
    sound = np.pad(sound, (0, max(0, RATE // 20 - len(sound))))
    features = extractor(sound, sampling_rate=RATE, pad_to_multiple_of=None)["input_features"][0]
    missing = max(0, MIN_FRAMES - len(features))
    return np.pad(features, ((missing // 2, missing - missing // 2), (0, 0)), "edge")


class Ngrams:
    """A model of which letter follows the previous ones, from the `lines` of a file in the ARPA format."""

    def __init__(self, lines: Any) -> None:
        self.entries = {}  # the decimal logarithms of each n-gram's probability and of its backoff weight
        for fields in (line.rstrip("\n").split("\t") for line in lines):
            if len(fields) > 1 and fields[1] not in ("<s>", "</s>", "<unk>"):
                ngram = fields[1].replace(" ", "").replace(SPACE, " ")
                probability, backoff = float(fields[0]), float(fields[2]) if len(fields) > 2 else 0.0
                if not (-20 <= probability <= 0 and -9 <= backoff <= 6 and len(ngram) < 10):
                    raise ValueError(f"{NGRAMS_FILE} has an impossible line for {ngram[:20]!r}")
                self.entries[ngram] = probability, backoff
        self.order = max(map(len, self.entries), default=1)

    def log10(self, ngram: str) -> float:
        """Return the decimal logarithm of the probability that the last letter of `ngram` follows the others."""
        if ngram in self.entries:
            return self.entries[ngram][0]
        return self.entries.get(ngram[:-1], (0.0, 0.0))[1] + self.log10(ngram[1:]) if len(ngram) > 1 else -6.0


def beam_search(probabilities: Any, letters: list[str], ngrams: Ngrams, weight: float, bonus: float) -> str:
    """Return the likeliest text for the model's output (frames, letters), by prefix beam search.

    Each letter of a text counts with its n-gram probability to the power of `weight`, times e to the `bonus`.
    """
    factor = functools.cache(lambda ngram: 10 ** (weight * ngrams.log10(ngram)) * math.exp(bonus))
    beams = {" ": [1.0, 0.0]}  # for each text, the probabilities of its paths that end in a blank and in a letter
    for frame in probabilities:
        likely = [(letters[each], float(frame[each])) for each in np.argsort(frame)[-8:] if frame[each] > 3e-4]
        grown: dict[str, list[float]] = defaultdict(lambda: [0.0, 0.0])
        for text, (blank, sounding) in beams.items():
            for letter, probability in likely:
                if not letter or letter == text[-1] == " ":
                    grown[text][0] += (blank + sounding) * probability
                    continue
                if letter == text[-1]:  # it is a second letter only after a blank
                    grown[text][1] += sounding * probability
                before = blank if letter == text[-1] else blank + sounding
                grown[text + letter][1] += before * probability * factor((text + letter)[-ngrams.order :])
        best = sorted(grown.items(), key=lambda each: -sum(each[1]))[:48]
        if best:
            top = sum(best[0][1])
            beams = {text: [each / top for each in paths] for text, paths in best if sum(paths) > 1e-5 * top}
    totals: dict[str, float] = defaultdict(float)
    for text, paths in beams.items():
        totals[text.strip()] += sum(paths) * (1 if text[-1] == " " else factor(f"{text} "[-ngrams.order :]))
    return max(totals, key=totals.__getitem__)


def load_network(folder: Any) -> Callable[[Any], Any]:
    """Load the model in transformers, and return a function from its input (1, frames, 160) to its logits."""
    import torch
    import transformers

    # A processor with instructions for bfloat16 is several times as fast with it.
    dtype = torch.bfloat16 if torch.cpu._is_avx512_bf16_supported() else torch.float32
    model = transformers.Wav2Vec2BertForCTC.from_pretrained(folder, use_safetensors=True, dtype=dtype)
    model.requires_grad_(False)
    return lambda features: model(torch.from_numpy(features).to(dtype)).logits.float().numpy()


class Recognizer:
    """The exported model in `folder`. `network` maps its input to its logits, and by default runs in transformers."""

    def __init__(self, folder: Any, network: Callable[[Any], Any] | None = None) -> None:
        import transformers

        folder = Path(folder)
        self.network = network or load_network(folder)
        self.extractor = transformers.SeamlessM4TFeatureExtractor()
        self.settings = json.loads((folder / DECODING_FILE).read_bytes())
        self.letters = ["", *self.settings["letters"]]
        self.ngrams = None
        if (folder / NGRAMS_FILE).exists():
            with (folder / NGRAMS_FILE).open(encoding="utf-8") as lines:
                self.ngrams = Ngrams(lines)

    def hear(self, piece: Any) -> Any:
        """Return the probabilities (frames, letters) for a piece of sound that is no longer than a training clip."""
        logits = self.network(features_of(piece, self.extractor)[None])[0]
        if np.count_nonzero(logits.argmax(axis=1) > 1) < 3 and not is_voiced(piece):
            logits[:, 1:] = -np.inf  # a model that has heard only speech writes a letter or two for a knock
        weights = np.exp(logits - logits.max(axis=1, keepdims=True))
        return weights / weights.sum(axis=1, keepdims=True)

    def spell(self, heard: Any) -> str:
        """Return the likeliest letters for the result of `hear`."""
        best = heard.argmax(axis=1)
        text = "".join(self.letters[each] for each in best[np.diff(best, prepend=0) != 0])
        if self.ngrams and text.strip():  # the n-grams would make up a word where none was heard
            text = beam_search(heard, self.letters, self.ngrams, self.settings["weight"], self.settings["bonus"])
        return " ".join(text.split())

    def listen(self, sound: Any) -> list[Any]:
        """Cut a recording at its pauses, and return what is heard in each piece that is more than steady noise."""
        pieces = [] if is_steady(sound) else split_at_pauses(sound, self.settings["clip_lengths"])
        return [self.hear(piece) for piece in pieces if not is_steady(piece)]

    def decode(self, heard: list[Any]) -> str:
        """Return the text for the result of `listen`."""
        return unicodedata.normalize("NFC", " ".join(filter(None, map(self.spell, heard))))

    def transcribe(self, sound: Any) -> str:
        """Return the text of a recording of any length, given as one channel of float32 samples at 16 kHz."""
        return self.decode(self.listen(sound))

"""Use a speech model as its owners would, and train one as they would without Hydra.

An archive is a tar file with the folders `train` and `test`. Each has recordings and a metadata.csv with the columns
`file_name` and `text`. A recognizer is a function from the paths of recordings to their transcripts.
"""

import csv
import math
import re
import subprocess
import sys
import tarfile
import unicodedata
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import chdir
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import peft
import torch
import transformers
from torch.nn.utils.rnn import pad_sequence

from harness.error_rates import character_error
from hydra_node.datasets import audio
from hydra_node.models.exported import recognizer
from hydra_node.models.recipe import SPEECH_MODEL

Recognizer = Callable[[Sequence[Path]], list[str]]

SILENCE_SECONDS = 1.5
PAUSE_SECONDS = 0.5
JOINED_CLIPS = 20
_ROOM_NOISE = 0.002
_DECODED_AT_ONCE = 8

# The usual recipe, with the rank, the batch and the rate that Hydra's job also has.
_ADAPTED_LAYERS = ["q_proj", "k_proj", "v_proj", "out_proj", "fc1", "fc2"]
_RANK, _BATCH, _MICRO_BATCH, _LEARNING_RATE = 16, 16, 2, 2e-3


class Recordings(NamedTuple):
    """The `paths` of some recordings, and their true `texts`."""

    paths: list[Path]
    texts: list[str]


def unpack(archive: Path, folder: Path) -> Path:
    """Extract an archive into a folder, and return the directory that holds `train` and `test`."""
    with tarfile.open(archive) as opened:
        # Python has filters only since 3.11.4, and Debian 12 ships 3.11.2.
        opened.extraction_filter = getattr(tarfile, "data_filter", None)
        opened.extractall(folder)
    found = next(folder.glob("**/train/metadata.csv"), None)
    if found is None:
        sys.exit(f"{archive} has no train/metadata.csv")
    return found.parents[1]


def list_recordings(folder: Path) -> Recordings:
    with (folder / "metadata.csv").open(encoding="utf-8-sig", newline="") as file:
        rows = list(csv.DictReader(file))
    return Recordings([folder / row["file_name"] for row in rows], [row["text"] for row in rows])


def exported(folder: Path) -> Recognizer:
    """Return the functions on an export's card, applied to several recordings at once."""
    names = _run_card(folder, blocks=1)
    return lambda paths: names["transcribe"](names["model"], names["processor"], list(map(names["read_sound"], paths)))


def in_transformers(model: Any, processor: Any, **settings: Any) -> Recognizer:
    """Return a model's own `generate` on whole windows, with these `settings`."""

    def transcribe(paths: Sequence[Path]) -> list[str]:
        texts = []
        for start in range(0, len(paths), _DECODED_AT_ONCE):
            tokens = model.generate(_features(processor, paths[start : start + _DECODED_AT_ONCE]), **settings)
            texts += processor.batch_decode(tokens, skip_special_tokens=True)
        return texts

    return transcribe


def in_faster_whisper(folder: Path) -> tuple[Recognizer, Recognizer]:
    """Convert an export in place. Return faster-whisper as the card calls it, and with its own defaults."""
    card = (folder / "README.md").read_text(encoding="utf-8")
    [(program, arguments)] = re.findall(r"^(ct2-\S+) (.*)$", card, re.MULTILINE)
    subprocess.run([Path(sys.executable).with_name(program), *arguments.split(), "--force"], cwd=folder, check=True)
    names = _run_card(folder, blocks=2)

    def with_defaults(path: Path) -> str:
        segments, _ = names["fast_model"].transcribe(names["read_sound"](path))
        return "".join(segment.text for segment in segments)

    return lambda paths: list(map(names["predict_faster"], paths)), lambda paths: list(map(with_defaults, paths))


def errors_in_use(export: Path, test: Recordings, scratch: Path) -> dict[str, float]:
    """Return an export's character error on some recordings, in each way in which people use a recognizer.

    `recorded` is the error of the card's code. `delayed` has silence before each clip, and uses transformers alone,
    which does not trim it. `joined` is that of `predict.py` on one recording of the first clips with short pauses, and
    `separate` that of the same clips one by one.
    """
    sounds = [recognizer.read_sound(str(path)) for path in test.paths]
    random = np.random.default_rng(0)

    def save(name: str, parts: Sequence[Any], pause_seconds: float) -> Path:
        room = [random.normal(0, _ROOM_NOISE, int(pause_seconds * recognizer.RATE)) for _ in parts]
        sound = np.concatenate([each for pair in zip(room, parts, strict=True) for each in pair])
        (scratch / name).write_bytes(audio.encode((sound.clip(-1, 1) * (audio.FULL_SCALE - 1)).astype(np.int16)))
        return scratch / name

    heard = exported(export)(test.paths)
    delayed = [save(f"delayed-{number}.wav", [sound], SILENCE_SECONDS) for number, sound in enumerate(sounds)]
    model = transformers.WhisperForConditionalGeneration.from_pretrained(export, dtype=torch.float32)
    generate = in_transformers(model, transformers.WhisperProcessor.from_pretrained(export))
    command: list[str | Path] = [
        sys.executable,
        export / "predict.py",
        save("joined.wav", sounds[:JOINED_CLIPS], PAUSE_SECONDS),
    ]
    joined = subprocess.run(command, check=True, stdout=subprocess.PIPE, encoding="utf-8").stdout
    as_on_the_card, with_defaults = in_faster_whisper(export)
    return {
        "recorded": character_error(test.texts, heard),
        "delayed": character_error(test.texts, generate(delayed)),
        "separate": character_error(test.texts[:JOINED_CLIPS], heard[:JOINED_CLIPS]),
        "joined": character_error([" ".join(test.texts[:JOINED_CLIPS])], [joined]),
        "faster-whisper": character_error(test.texts, as_on_the_card(test.paths)),
        "faster-whisper's defaults": character_error(test.texts, with_defaults(test.paths)),
    }


def train_plainly(train: Recordings, epochs: float, note: Callable[[str], None]) -> Recognizer:
    """Fine-tune the default model with transformers and PEFT on windows of 30 s. With 0 `epochs`, it stays as it is.

    The language is the one that the model hears most often. As in Hydra, a limit on the length ends repetitions.
    """
    torch.manual_seed(0)
    processor = transformers.WhisperProcessor.from_pretrained(SPEECH_MODEL)
    model: Any = transformers.WhisperForConditionalGeneration.from_pretrained(SPEECH_MODEL, dtype=torch.float32)
    tokenizer = processor.tokenizer
    [(token, _)] = Counter(model.detect_language(_features(processor, train.paths[:8])).tolist()).most_common(1)
    language = tokenizer.decode([token]).strip("<|>")
    tokenizer.set_prefix_tokens(language=language, task="transcribe", predict_timestamps=False)
    limit = model.config.max_target_positions
    # The model itself puts the first token before the labels.
    labels = [
        torch.tensor(tokenizer(" " + unicodedata.normalize("NFC", text)).input_ids[1:limit]) for text in train.texts
    ]
    settings = {"language": language, "task": "transcribe", "max_length": min(limit, 2 * max(map(len, labels)) + 16)}
    if not epochs:
        return in_transformers(model, processor, **settings)

    features = torch.cat([_features(processor, [path]) for path in train.paths])
    adapted: Any = peft.get_peft_model(
        model, peft.LoraConfig(r=_RANK, lora_alpha=2 * _RANK, target_modules=_ADAPTED_LAYERS)
    )
    weights = [each for each in adapted.parameters() if each.requires_grad]
    order = torch.cat([torch.randperm(len(labels)) for _ in range(math.ceil(epochs))])
    batches = order[: round(epochs * len(labels))].split(_BATCH)
    optimizer = torch.optim.AdamW(weights, _LEARNING_RATE, weight_decay=0.01, fused=True)
    schedule = transformers.get_linear_schedule_with_warmup(optimizer, len(batches) // 10, len(batches))
    for step, batch in enumerate(batches, 1):
        targets = sum(len(labels[row]) for row in batch)
        for part in batch.split(_MICRO_BATCH):
            padded = pad_sequence([labels[row] for row in part], batch_first=True, padding_value=-100)
            loss = adapted(input_features=features[part], labels=padded, use_cache=False).loss
            (loss * (padded >= 0).sum() / targets).backward()
        torch.nn.utils.clip_grad_norm_(weights, 1.0)
        optimizer.step()
        schedule.step()
        optimizer.zero_grad()
        note(f"plain: step {step} of {len(batches)}")
    return in_transformers(
        adapted.merge_and_unload(), processor, suppress_tokens=[], begin_suppress_tokens=[], **settings
    )


def _features(processor: Any, paths: Sequence[Path]) -> Any:
    sounds = [recognizer.read_sound(str(path)) for path in paths]
    return processor(sounds, sampling_rate=recognizer.RATE, return_tensors="pt").input_features


def _run_card(folder: Path, blocks: int) -> dict[str, Any]:
    """Run the first `blocks` of Python code on an export's card, and return the names that they define."""
    names: dict[str, Any] = {}
    card = (folder / "README.md").read_text(encoding="utf-8")
    with chdir(folder):
        for code in re.findall(r"```python\n(.*?)```", card, re.DOTALL)[:blocks]:
            exec(code, names)
    return names

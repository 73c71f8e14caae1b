"""Use a speech model as its owners would.

An archive is a tar file with the folders `train` and `test`. Each has recordings and a metadata.csv with the columns
`file_name`, `text` and perhaps `speaker`. A recognizer maps the paths of recordings to their transcripts.
"""

import csv
import re
import subprocess
import sys
import tarfile
from collections.abc import Callable, Sequence
from contextlib import chdir
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
import transformers

from harness.error_rates import character_error
from hydra_node.datasets import audio
from hydra_node.models.exported import recognizer
from hydra_node.models.exported.ctc_decoding import DECODING_FILE

Recognizer = Callable[[Sequence[Path]], list[str]]

SILENCE_SECONDS = 1.5
PAUSE_SECONDS = 0.5
JOINED_CLIPS = 20
_ROOM_NOISE = 0.002
_DECODED_AT_ONCE = 8


class Recordings(NamedTuple):
    """The `paths` of some recordings, their true `texts`, and their `speakers`, who may be unknown."""

    paths: list[Path]
    texts: list[str]
    speakers: Sequence[str] = ()


def unpack(archive: Path, folder: Path) -> Path:
    """Extract an archive into a folder, and return the directory that holds `train` and `test`."""
    with tarfile.open(archive) as opened:
        opened.extractall(folder)
    found = next(folder.glob("**/train/metadata.csv"), None)
    if found is None:
        sys.exit(f"{archive} has no train/metadata.csv")
    return found.parents[1]


def list_recordings(folder: Path) -> Recordings:
    with (folder / "metadata.csv").open(encoding="utf-8-sig", newline="") as file:
        rows = list(csv.DictReader(file))
    speakers = [row.get("speaker", "") for row in rows]
    return Recordings([folder / row["file_name"] for row in rows], [row["text"] for row in rows], speakers)


def keep_first(folder: Path, clips: int | None) -> None:
    """Delete all recordings of a folder after the first `clips`, and their rows. None keeps all."""
    if clips is None:
        return
    paths = list_recordings(folder).paths
    for path in set(paths[clips:]) - set(paths[:clips]):
        path.unlink()
    with (folder / "metadata.csv").open(encoding="utf-8-sig", newline="") as file:
        rows = list(csv.reader(file))
    with (folder / "metadata.csv").open("w", encoding="utf-8", newline="") as file:
        csv.writer(file).writerows(rows[: 1 + clips])


def exported(folder: Path) -> Recognizer:
    """Return the functions on an export's card. Whisper's are applied to several recordings at once."""
    names = _run_card(folder, blocks=1)
    if (folder / DECODING_FILE).exists():
        return lambda paths: list(map(names["predict"], paths))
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


def in_onnx_runtime(folder: Path) -> Recognizer:
    """Convert a CTC export in place, and return ONNX Runtime with weights in 8 bits, both as the card says."""
    names = _run_card(folder, blocks=3)
    return lambda paths: list(map(names["predict"], paths))


def errors_in_use(export: Path, test: Recordings, scratch: Path) -> dict[str, float]:
    """Return an export's character error on some recordings, in each way in which people use a recognizer.

    `recorded` is the error of the card's code. `delayed` has silence before each clip; for Whisper it uses transformers
    alone, which does not trim that. `joined` is the error of `predict.py` on one recording of the first clips with
    short pauses, and `separate` that of the same clips one by one. The others are the runtimes that the card shows.
    """
    sounds = [recognizer.read_sound(str(path)) for path in test.paths]
    random = np.random.default_rng(0)

    def save(name: str, parts: Sequence[Any], pause_seconds: float) -> Path:
        room = [random.normal(0, _ROOM_NOISE, int(pause_seconds * recognizer.RATE)) for _ in parts]
        sound = np.concatenate([each for pair in zip(room, parts, strict=True) for each in pair])
        (scratch / name).write_bytes(audio.encode((sound.clip(-1, 1) * (audio.FULL_SCALE - 1)).astype(np.int16)))
        return scratch / name

    recognize = exported(export)
    heard = recognize(test.paths)
    delayed = [save(f"delayed-{number}.wav", [sound], SILENCE_SECONDS) for number, sound in enumerate(sounds)]
    long_recording = save("joined.wav", sounds[:JOINED_CLIPS], PAUSE_SECONDS)
    command: list[str | Path] = [sys.executable, export / "predict.py", long_recording]
    joined = subprocess.run(command, check=True, stdout=subprocess.PIPE, encoding="utf-8").stdout
    if (export / DECODING_FILE).exists():
        runtimes = {"ONNX Runtime": in_onnx_runtime(export)}
    else:
        model = transformers.WhisperForConditionalGeneration.from_pretrained(export, dtype=torch.float32)
        recognize = in_transformers(model, transformers.WhisperProcessor.from_pretrained(export))
        runtimes = dict(zip(["faster-whisper", "faster-whisper's defaults"], in_faster_whisper(export), strict=True))
    return {
        "recorded": character_error(test.texts, heard),
        "delayed": character_error(test.texts, recognize(delayed)),
        "separate": character_error(test.texts[:JOINED_CLIPS], heard[:JOINED_CLIPS]),
        "joined": character_error([" ".join(test.texts[:JOINED_CLIPS])], [joined]),
        **{name: character_error(test.texts, each(test.paths)) for name, each in runtimes.items()},
    }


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

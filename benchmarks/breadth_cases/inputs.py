"""Input files of any size. Tables are synthetic. Texts, photos and speech are real, and are varied to get more."""

import csv
import itertools
import tarfile
import wave
from pathlib import Path

import av
import numpy as np
import pandas as pd
from PIL import Image

from benchmarks.breadth_cases.workspace import Workspace
from harness import data, recognizers
from hydra_node.models.exported.recognizer import RATE, read_sound

CLIP_SECONDS = 3
_TOWNS = ("Lagos", "São Paulo", "New York, NY", "Kano", "")


def table(work: Workspace, rows: int, suffix: str = ".csv", seed: int = 0) -> Path:
    """Seven columns of measurements with three decimals, and a label."""

    def write(path: Path) -> None:
        numbers = np.random.default_rng(seed).normal(size=(rows, 7)).round(3)
        _save(pd.DataFrame(numbers).add_prefix("x").assign(label=np.where(numbers[:, 0] > 0, "yes", "no")), path)

    return work.input(f"table-{rows}-{seed}{suffix}", write)


def mixed_table(work: Workspace, rows: int) -> Path:
    """An ID, numbers of all precisions, categories with gaps and quotes, a timestamp and a label."""

    def write(path: Path) -> None:
        random = np.random.default_rng(0)
        columns = {
            "id": np.arange(rows) + 10**6,
            "age": random.integers(18, 90, rows),
            "income": random.lognormal(10, 1, rows).round(2),
            "score": random.normal(size=rows),
            "town": random.choice(_TOWNS, rows),
            "job": random.choice([f"job {number}" for number in range(40)], rows),
            "event_time": np.datetime64("2020-01-01") + random.integers(0, 10**8, rows).astype("timedelta64[s]"),
            "label": random.choice(["yes", "no"], rows),
        }
        _save(pd.DataFrame(columns), path)

    return work.input(f"mixed-{rows}.csv", write)


def texts(work: Workspace, rows: int, suffix: str = ".csv") -> Path:
    """Labeled requests to a bank. Each further copy of one ends in another word."""

    def write(path: Path) -> None:
        real = pd.read_csv(_dataset(data.SUPPORT_REQUESTS)).sample(frac=1, random_state=0)
        words = ["", *(f" {word}" for word in sorted(set(" ".join(real["text"]).split())) if word.isalpha())]
        copies = (real.assign(text=real["text"] + word) for word in words[: 1 + rows // len(real)])
        _save(pd.concat(copies)[:rows], path)

    return work.input(f"texts-{rows}{suffix}", write)


def photos(work: Workspace, count: int) -> Path:
    """Photos of groceries, in a folder for each class. Each further copy of one is turned by two degrees more."""

    def write(folder: Path) -> None:
        real = sorted(_unpacked(work, data.PHOTOS).rglob("*.jpg"))
        order = np.random.default_rng(0).permutation(len(real))
        for number in range(count):
            path = real[order[number % len(real)]]
            (folder / path.parent.name).mkdir(parents=True, exist_ok=True)
            with Image.open(path) as photo:
                photo.rotate(2 * (number // len(real))).save(folder / path.parent.name / f"{number}.jpg")

    return work.input(f"photos-{count}", write)


def speech(work: Workspace, minutes: int) -> Path:
    """Clips of Yoruba in Opus, of three seconds each, with a part of their sentence as the transcript."""

    def write(folder: Path) -> None:
        folder.mkdir()
        real = _recordings(work)
        rows = []
        for path, text in itertools.cycle(zip(real.paths, real.texts, strict=True)):
            sound = read_sound(str(path))
            parts = np.array_split(sound, max(1, round(len(sound) / RATE / CLIP_SECONDS)))
            for part, words in zip(parts, np.array_split(text.split(), len(parts)), strict=True):
                if len(rows) == 60 * minutes // CLIP_SECONDS:
                    with (folder / "metadata.csv").open("w", encoding="utf-8", newline="") as file:
                        csv.writer(file).writerows([("file_name", "text"), *rows])
                    return
                if len(words) and part.std() > 0.003:
                    rows.append((f"{len(rows)}.ogg", " ".join(words)))
                    _write_opus(folder / rows[-1][0], part * (1 - len(rows) / 1e5))  # so that no two are equal

    return work.input(f"speech-{minutes}", write)


def long_recording(work: Workspace, minutes: int) -> Path:
    """Sentences of Yoruba in one WAV file."""

    def write(path: Path) -> None:
        with wave.open(str(path), "wb") as out:
            out.setparams((1, 2, RATE, 0, "NONE", ""))
            for clip in itertools.cycle(_recordings(work).paths):
                missing = 60 * minutes * RATE - out.getnframes()
                if not missing:
                    return
                out.writeframes((32_767 * read_sound(str(clip))[:missing].clip(-1, 1)).astype("<i2").tobytes())

    return work.input(f"recording-{minutes}.wav", write)


def _save(frame: pd.DataFrame, path: Path) -> None:
    if path.suffix == ".jsonl":
        frame.to_json(path, orient="records", lines=True)
    else:
        {".csv": frame.to_csv, ".parquet": frame.to_parquet, ".xlsx": frame.to_excel}[path.suffix](path, index=False)


def _write_opus(path: Path, sound: np.ndarray) -> None:
    with av.open(path, "w") as file:
        stream = file.add_stream("libopus", rate=RATE, layout="mono", options={"compression_level": "0"})
        frame = av.AudioFrame.from_ndarray(sound[None].astype(np.float32), "flt", "mono")
        frame.sample_rate = RATE
        file.mux([*stream.encode(frame), *stream.encode(None)])


def _dataset(name: str) -> Path:
    path = data.find(name)
    if path is None:
        raise FileNotFoundError(f"this case needs {name}; run: make data")
    return path


def _unpacked(work: Workspace, name: str) -> Path:
    def unpack(folder: Path) -> None:
        with tarfile.open(_dataset(name)) as archive:
            archive.extractall(folder)

    return work.input(Path(name).name.partition(".")[0], unpack)


def _recordings(work: Workspace) -> recognizers.Recordings:
    return recognizers.list_recordings(next(_unpacked(work, data.READ_SENTENCES).rglob("train")))

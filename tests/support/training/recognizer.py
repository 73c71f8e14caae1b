"""A speech job that takes seconds, since its encoder is tiny and random. Its model writes nonsense."""

from pathlib import Path

from hydra_node import Client, Config, JobRequest, TrainingOptions
from hydra_node.datasets import audio
from tests.support.ipfs.datasets import write_files
from tests.support.recordings import speak
from tests.support.training.pretrained import save_model

WORDS = ["wá", "ngɔ", "mɛ", "oso", "ibá", "kɔnɔ"]


def random_recognizer_job(folder: Path, **training: object) -> JobRequest:
    """Write an encoder and a few transcribed clips into a folder, and return the request to train on them."""
    texts = [f"{first} {second}" for first in WORDS for second in WORDS[:2]]
    clips = {f"{number}.wav": audio.encode(speak(100 + number)) for number in range(len(texts))}
    table = "\n".join(["file_name,text", *map(",".join, zip(clips, texts, strict=True))])
    data = write_files(folder / "clips", clips | {"metadata.csv": table.encode()})
    options = TrainingOptions(steps=2, batch=2, lr=1e-6, quick=True, **training)
    return JobRequest(model=str(save_model("wav2vec2-bert", folder / "encoder")), data=data, training=options)


def export_random_recognizer(folder: Path) -> Path:
    """Return the folder of an exported CTC model, which is trained within `folder`."""
    Client(Config(home=folder / "home")).train_locally(random_recognizer_job(folder), out=folder / "model")
    return folder / "model"

"""Print digests of what machines must agree on, so that two installations with other libraries can be compared.

    python known_answers.py

It imports nothing from the checkout. Its inputs come from the frozen `RandomState`, and from files of scikit-learn.
"""

import hashlib
import io
import json
import tempfile
import wave
from importlib import resources
from pathlib import Path

import huggingface_hub
import numpy as np
from sklearn.datasets import load_digits, load_wine

import hydra_node
from hydra_node.datasets import audio, images, items
from hydra_node.datasets.columns import Column
from hydra_node.protocol.campaigns.row_view import RowView
from hydra_node.protocol.scoring_models import catalog
from hydra_node.system.hub_timeouts import limit_hub_timeouts
from hydra_validator.scoring.results import RevealedSubmission
from hydra_validator.scoring.score import score_campaign

WORDS = "the my parcel is late has not come where can I log in password lost thank you größe ọjà 你好 soon again"
LABEL = Column("label", "category", "label", names=("a", "b", "c"))


def digest(data):
    return hashlib.sha256(data).hexdigest()[:16]


def scores(columns, rows, kind=""):
    """Score the second half of the rows against the first, with the default models for that `kind` of data."""
    view, files = RowView(tuple(columns)), {}
    for role, name in catalog.choose(kind, "", "").items():
        limit_hub_timeouts()
        folder = Path(huggingface_hub.snapshot_download(name, allow_patterns=list(catalog.FILES)))
        files[role] = {file: path.read_bytes() for file, path in catalog.in_folder(folder).items()}
    found = [items.encode(view.columns, row) for row in rows]
    submission = RevealedSubmission(1, "0x" + "11" * 20, tuple(found[len(found) // 2 :]))
    models = catalog.ScoringModels.load(files, view.modality)
    score = score_campaign(found[: len(found) // 2], [submission], view, seed=5, models=models)
    assert not score.submissions[0].fault, score.submissions[0].fault
    return digest(repr(score).encode())  # it includes a digest of the items' features


def recording(random):
    """Return a WAV file of 48 kHz, which is resampled when it is read."""
    periods = [np.resize(random.randint(-9000, 9000, random.randint(200, 500)), 6000) for _ in range(8)]
    sound = np.concatenate([np.zeros(9000), *periods, np.zeros(9000)]) + random.randint(-20, 20, 66_000)
    file = io.BytesIO()
    with wave.open(file, "wb") as writer:
        writer.setparams((1, 2, 48_000, 0, "NONE", ""))
        writer.writeframes(sound.astype("<i2").tobytes())
    return file.getvalue()


def main():
    random = np.random.RandomState(0)

    def labeled(name, values):
        return [{name: value, "label": "abc"[number % 3]} for number, value in enumerate(values)]

    texts = [" ".join(random.choice(WORDS.split(), 7)) for _ in range(80)]
    clips = [audio.decode(recording(random)) for _ in range(44)]
    photo = images.decode(resources.files("sklearn.datasets.images").joinpath("china.jpg").read_bytes())
    corners = random.randint(0, 300, (60, 2)).tolist()
    crops = [images.to_pixels(photo.crop((x, y, x + 110, y + 90)), (64, 64, 3)) for x, y in corners]
    digits = load_digits().images[:300].astype(np.uint8)
    wines = [dict(zip("pqrstu", row, strict=False)) for row in random.permutation(load_wine().data).tolist()]
    text, sound = Column("text", "text", shape=(200,)), Column("audio", "audio", shape=(32_000,))
    answers = {
        "table": scores([Column(name, "number", scale=10.0) for name in "pqrstu"], wines),
        "arrays": scores([Column("x", "array", shape=(8, 8), dtype="uint8", scale=16.0), LABEL], labeled("x", digits)),
        "n-grams": scores([text, LABEL], labeled("text", texts)),
        "texts": scores([text, LABEL], labeled("text", texts), "text"),
        "photos": scores([Column("x", "image", shape=(64, 64, 3)), LABEL], labeled("x", crops), "picture"),
        "speech": scores(
            [sound, Column("text", "text", "completion", shape=(200,))],
            [{"audio": clip, "text": said} for clip, said in zip(clips, texts, strict=False)],
            "audio",
        ),
        "resampling": digest(b"".join(map(audio.to_bytes, clips))),
    }
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder, "rows.jsonl")
        file.write_text("".join(json.dumps(row) + "\n" for row in labeled("text", texts)), encoding="utf-8")
        client = hydra_node.Client(hydra_node.Config(home=Path(folder, "home")))
        answers["dataset"] = str(client.create_dataset(file).cid)
    print(json.dumps(answers))


if __name__ == "__main__":
    main()

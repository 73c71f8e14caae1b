"""`examples/photo_campaign.sh` collects real photos, pays for them and for a fine-tune, and exports both results."""

import json
import os
import re
import subprocess
import sys
import tarfile
from collections import Counter
from pathlib import Path

import pytest

from hydra_node.protocol.scoring_models.catalog import IMAGE_ENCODER
from tests.support.data import require_data
from tests.support.hub import require_model
from tests.support.paths import ROOT

CLASSES, PER_CLASS = 3, 25
STRIDE = 3  # consecutive photos are often near duplicates


def split_photos(folder: Path) -> None:
    """Deal the photos of a few classes to the sponsor and the contributor."""
    counts: Counter[str] = Counter()
    with tarfile.open(require_data("real/grocery.tar.gz")) as archive:
        for member in archive:
            name = Path(member.name).parent.name
            if (file := archive.extractfile(member)) and (name in counts or len(counts) < CLASSES):
                counts[name] += 1
                if counts[name] <= 2 * STRIDE * PER_CLASS and counts[name] % STRIDE == 0:
                    target = folder / ("reference", "contributed")[counts[name] % 2] / name / f"{counts[name]}.jpg"
                    target.parent.mkdir(parents=True, exist_ok=True)
                    target.write_bytes(file.read())


@pytest.mark.slow
@pytest.mark.timeout(1600)
def test_photos_become_a_dataset_and_a_model(tmp_path: Path) -> None:
    split_photos(tmp_path)
    require_model(IMAGE_ENCODER)
    env = os.environ | {"PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"}
    script = [str(ROOT / "examples" / "photo_campaign.sh"), "reference", "contributed", "out"]
    printed = subprocess.check_output(script, cwd=tmp_path, env=env, text=True, timeout=1500)

    import datasets

    data = datasets.load_dataset(str(tmp_path / "out" / "dataset"), split="train", cache_dir=str(tmp_path / "cache"))
    assert len(data) >= (1 + 0.85) * CLASSES * PER_CLASS and data[0]["image"].size == (128, 128)
    assert data.features["label"].names == sorted(each.name for each in (tmp_path / "reference").iterdir())
    card = (tmp_path / "out" / "dataset" / "README.md").read_text()
    assert "CC0-1.0" in card and f"| {data.features['label'].names[0]} | {PER_CLASS} | {PER_CLASS} |" in card
    claimed = re.search(r"([\d.]+) HYDRA claimed", printed)
    full_price = 95 / 500 * CLASSES * PER_CLASS  # after the fee, the reward pays for 500 photos
    assert claimed and 0.85 * full_price <= float(claimed[1]) <= full_price
    assert re.search(r"the trainer claimed [1-9][\d.]* HYDRA", printed)
    metrics = json.loads((tmp_path / "out" / "model" / "metrics.json").read_text())
    assert metrics["after"]["loss"] < metrics["before"]["loss"]

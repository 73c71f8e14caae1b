"""An archive in any language is divided so that the held-out speakers stay unheard."""

import shutil
from pathlib import Path

import numpy as np
import pytest
from scipy.io import wavfile

from benchmarks.speech import SpeechCampaign, read_speakers
from hydra_node.errors import HydraError


def test_nobody_submits_a_held_out_clip(tmp_path: Path) -> None:
    random = np.random.default_rng(1)
    folder = tmp_path / "clips"
    folder.mkdir()
    lines = ["speaker,text,file_name"]
    for speaker, count in {"s1": 12, "s2": 22, "s3": 2, "s10": 3}.items():
        for take in range(count):
            wavfile.write(folder / f"{speaker}-{take}.wav", 44_100, random.integers(-999, 999, (4410, 2), np.int16))
            lines.append(f"{speaker},ሰላም {speaker},{speaker}-{take}.wav")
    (folder / "metadata.csv").write_text("\n".join(lines), encoding="utf-8")
    speakers = read_speakers(Path(shutil.make_archive(str(folder), "gztar", tmp_path, "clips")))

    campaign = SpeechCampaign.draw(speakers, random)
    assert (list(campaign.held_out), list(campaign.honest)) == (["s3"], ["s1"])
    assert {(len(clip), text) for clip, text in campaign.reference} == {(1600, "ሰላም s2")}
    assert {text for lot in campaign.cheats.values() for _, text in lot} == {"ሰላም s1", "ሰላም s2"}
    with pytest.raises(HydraError, match="too few speakers"):
        SpeechCampaign.draw({"s1": speakers["s1"]}, random)

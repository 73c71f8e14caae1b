"""The benchmark of a long campaign, at a toy scale."""

import json
from pathlib import Path

import pytest

from benchmarks import long_campaign


@pytest.mark.slow
def test_every_clip_of_a_toy_campaign_is_accepted_and_paid(tmp_path: Path) -> None:
    out = tmp_path / "results.json"
    long_campaign.main(["--cases", "many", "--scale", "0.0005", "--json", str(out)])
    rows = json.loads(out.read_text(encoding="utf-8"))["rows"]
    assert {(row["case"], row["contender"]) for row in rows} == {("many", "hydra")}
    figures = {row["metric"]: row["median"] for row in rows}
    assert figures["accepted_clips"] == 18
    assert 10**8 < figures["peak_bytes"] < 3 * 10**9
    assert 0 < figures["cpu_seconds_per_audio_second"] < figures["host_cpu_seconds_per_audio_second"]
    assert 0 < figures["close_seconds"] < 300

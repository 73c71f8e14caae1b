"""The bundled libraries match the lock file."""

import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.paths import ROOT
from tests.support.systems import needs_dev_tools


@pytest.mark.skipif(shutil.which("node") is None, reason="there is no Node on this machine")
@needs_dev_tools
def test_bundles_are_reproducible(tmp_path: Path) -> None:
    subprocess.run(["node", ROOT / "scripts" / "vendor.js", tmp_path], timeout=110, check=True)
    built, kept = (
        {path.relative_to(folder): path.read_bytes() for path in folder.glob("*/static/vendor/*")}
        for folder in (tmp_path, ROOT / "node" / "hydra_node")
    )
    assert [name for name in built | kept if built.get(name) != kept.get(name)] == [], "run `make generate`"


def test_lock_file_names_no_registry() -> None:
    assert '"resolved"' not in (ROOT / "package-lock.json").read_text(encoding="utf-8")

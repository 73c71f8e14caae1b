"""Commands with default settings and peers on other machines."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from benchmarks.networks import NamespacesUnavailableError, Switch
from tests.support.commands import run_in

pytestmark = pytest.mark.slow


@pytest.fixture
def network() -> Iterator[Switch]:
    """Two hosts in separate network namespaces. Requires root on Linux."""
    try:
        with Switch(2) as switch:
            yield switch
    except NamespacesUnavailableError as error:
        pytest.skip(f"no second machine: {error}")


def test_fetch_from_remote_peer_and_remember_its_address(network: Switch, tmp_path: Path) -> None:
    there, here = tmp_path / "there", tmp_path / "here"
    cids = []
    for content in ("light", "shade"):
        photo = tmp_path / content
        photo.write_text(content)
        cids.append(json.loads(run_in(there, "data", "add", str(photo), "--json").stdout)["cid"])
    serve = [sys.executable, "-m", "hydra_node", "serve", "--listen", f"{network.address(0)}:0", "--json"]
    serve += ["--data-dir", str(there / "nodes" / "me")]
    with subprocess.Popen([*network.within(0), *serve], stdout=subprocess.PIPE, text=True) as serving:
        try:
            assert serving.stdout is not None
            address = json.loads(serving.stdout.readline())["address"]
            with network.joined(1):
                first = run_in(here, "data", "get", cids[0], str(tmp_path / "first"), "--bootstrap", address)
                again = run_in(here, "data", "get", cids[1], str(tmp_path / "again"))
        finally:
            serving.terminate()
    assert (first.returncode, again.returncode) == (0, 0), first.stderr + again.stderr
    assert (tmp_path / "first").read_text() + (tmp_path / "again").read_text() == "lightshade"

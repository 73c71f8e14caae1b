"""Hydra works as the README installs it: outside the checkout, and with the newest libraries instead of the lock file.

The installations take the last commit.
"""

import csv
import json
import os
import re
import shlex
import subprocess
import sys
import sysconfig
import tarfile
from dataclasses import dataclass
from importlib.metadata import version
from pathlib import Path

import pytest
import requests

from harness import data
from hydra_node.devnet.chains import free_port
from tests.support.data import require_data
from tests.support.hub import require_model
from tests.support.paths import ROOT
from tests.support.tutorials import blocks_in

UV = Path(sys.executable).with_name("uv")
ORGANIZER, MEMBER = (line for block in blocks_in(ROOT / "README.md") for line in block if line.startswith("uv "))
GIT_ADDRESS = f"git+file://localhost{ROOT}"
KNOWN_ANSWERS = Path(__file__).with_name("known_answers.py")

pytestmark = pytest.mark.timeout(1500)


@dataclass(frozen=True)
class Computer:
    """A user's computer, which has nothing of the checkout on its paths."""

    folder: Path

    def run(self, *command):
        environment = {name: value for name, value in os.environ.items() if not name.startswith(("PYTHON", "HYDRA"))}
        environment |= {"UV_TOOL_DIR": f"{self.folder}/tools", "UV_TOOL_BIN_DIR": f"{self.folder}/bin"}
        environment |= {"HYDRA_HOME": f"{self.folder}/home", "PATH": f"{self.folder}/bin{os.pathsep}{os.defpath}"}
        done = subprocess.run(command, cwd=self.folder, env=environment, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def events(self, *arguments):
        lines = self.run("hydra-node", *arguments, "--yes", "--json").splitlines()
        return {event["event"]: event for event in map(json.loads, lines)}

    @property
    def python(self):
        return self.folder / "tools/hydra-node/bin/python"

    def install(self, printed, source):
        """Run an installation as the README prints it, but with a Python and a build of torch that are at hand."""
        _, *words = shlex.split(printed.replace("git+URL", source), comments=True)
        at = words.index("--python") + 1
        assert words[at] == sysconfig.get_python_version()
        words[at] = os.path.realpath(sys.executable)
        if "--torch-backend" in words and not version("torch").endswith("+cpu"):
            # `make install` has not reached the index of the CPU builds either.
            at = words.index("--torch-backend")
            del words[at : at + 2]
        self.run(UV, *words)
        return self


@pytest.fixture(scope="module")
def wheel(tmp_path_factory):
    builder = Computer(tmp_path_factory.mktemp("build"))
    builder.run("git", "clone", "--quiet", "--depth=1", ROOT.as_uri(), "clone")
    builder.run(UV, "build", "--quiet", "--python", sys.executable, "--out-dir", "dist", "clone")
    [built] = builder.folder.glob("dist/*.whl")
    return built.as_uri()


@pytest.fixture(scope="module", params=["git", "wheel"])
def source(request):
    return GIT_ADDRESS if request.param == "git" else request.getfixturevalue("wheel")


@pytest.fixture(scope="module")
def organizer(source, tmp_path_factory):
    return Computer(tmp_path_factory.mktemp("organizer")).install(ORGANIZER, source)


def test_it_trains_on_real_recordings_and_its_export_transcribes_one(organizer):
    require_model("openai/whisper-tiny")
    require_model("facebook/w2v-bert-2.0")
    speech = organizer.folder / "speech"
    with tarfile.open(require_data(data.SPOKEN_DIGITS)) as archive:
        rows = list(csv.DictReader(archive.extractfile("metadata.csv").read().decode().splitlines()))
        chosen, unheard = rows[::21], next(row for row in rows[1::21] if row["text"] == "seven")
        speech.mkdir()
        for row in chosen:
            (speech / row["file_name"]).write_bytes(archive.extractfile(row["file_name"]).read())
        (organizer.folder / "new.wav").write_bytes(archive.extractfile(unheard["file_name"]).read())
    with (speech / "metadata.csv").open("w", newline="") as file:
        csv.writer(file).writerows([chosen[0], *(row.values() for row in chosen)])

    organizer.events("job", "create", "--local", "--data", "speech", "--quick", "--out", "model")
    written = organizer.run(organizer.python, "model/predict.py", "new.wav")
    assert re.findall(r"\w+", written.lower()) in (["seven"], ["7"])


def test_its_host_serves_both_pages_and_admits_a_member(organizer, source, tmp_path):
    member = Computer(tmp_path).install(MEMBER, source)
    ports = ("--port", str(free_port()), "--page-port", str(free_port()))
    try:
        started = organizer.events("host", "start", "--address", "127.0.0.1", "--not-at-boot", *ports)
        assert started["hosting"]["problems"] == []
        links = {"gateway": started["invitation"]["page_link"], "dashboard": started["organizer_page"]["url"]}
        for package, link in links.items():
            page = link.partition("#")[0]
            assert "/static/main.js" in requests.get(page, timeout=60).text
            tracked = ["git", "ls-tree", "-r", "--name-only", f"HEAD:node/hydra_node/{package}/static"]
            for name in subprocess.check_output(tracked, cwd=ROOT, text=True).split():
                if name.endswith((".js", ".css", ".wasm")):
                    requests.get(f"{page}static/{name}", timeout=60).raise_for_status()
        member.events("join", started["invitation"]["link"], "--name", "ada")
        assert "ada" in organizer.run("hydra-node", "host", "status")
    finally:
        organizer.run("hydra-node", "host", "stop")


@pytest.mark.parametrize("source", ["git"], indirect=True)
def test_its_scores_and_digests_are_those_of_the_locked_libraries(organizer):
    require_model("openai/whisper-tiny")
    installed, locked = (organizer.run(python, KNOWN_ANSWERS) for python in (organizer.python, sys.executable))
    assert json.loads(installed) == json.loads(locked)

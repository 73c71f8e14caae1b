"""Run the code of an earlier release, taken from this repository's history, in the present environment."""

import io
import json
import os
import re
import subprocess
import tarfile
from dataclasses import dataclass
from pathlib import Path

from hydra_node.system.processes import python_command
from tests.support.paths import ROOT

COMMITS = {"0.5.0": "0a3eb333", "0.6.0": "055983ea", "0.7.0": "def6bbcd7"}
"""A commit cannot name itself, so the present sources stand in for the newest release until a later change names it."""


@dataclass(frozen=True)
class OldRelease:
    """The sources of one release in the folder `sources`."""

    sources: Path

    @classmethod
    def unpack(cls, version, folder):
        if not COMMITS[version]:
            _latest, *earlier = re.findall(r"^## (\S+)", (ROOT / "CHANGELOG.md").read_text("utf-8"), re.MULTILINE)
            assert version not in earlier, f"work has gone on since {version}, so add its commit to COMMITS"
            return cls(ROOT)
        archive = subprocess.check_output(
            ["git", "archive", COMMITS[version], "node", "validator", "harness"], cwd=ROOT
        )
        with tarfile.open(fileobj=io.BytesIO(archive)) as files:
            for member in filter(tarfile.TarInfo.isfile, files):
                (folder / member.name).parent.mkdir(parents=True, exist_ok=True)
                (folder / member.name).write_bytes(files.extractfile(member).read())
        # 0.5.0 imports this library, which has no build for Python 3.14. On loopback, it asks no router.
        (folder / "miniupnpc.py").touch()
        # A release asks its package's metadata which one it is.
        metadata = folder / "node" / f"hydra_node-{version}.dist-info" / "METADATA"
        metadata.parent.mkdir()
        metadata.write_text(f"Metadata-Version: 2.1\nName: hydra-node\nVersion: {version}\n")
        return cls(folder)

    def run(self, script, folder, *arguments):
        """Run a script of this package in `folder`, with the home `folder/home`, and return the JSON that it prints."""
        folder.mkdir(exist_ok=True)
        password = folder / "password"
        password.write_text("a password for this test only")
        password.chmod(0o600)
        environment = os.environ | {
            "PYTHONPATH": os.pathsep.join(str(self.sources / each) for each in ("node", "validator", "")),
            "HYDRA_HOME": str(folder / "home"),
            "HYDRA_PASSWORD_FILE": str(password),
            "HYDRA_MODERATION": "none",
            "HYDRA_BUSY_LIMIT": "1",  # other tests keep this machine busy
            "HYDRA_PRIORITY": "normal",
        }
        command = python_command(str(Path(__file__).parent / "writers" / script), *map(str, arguments))
        return json.loads(subprocess.check_output(command, env=environment, cwd=folder))

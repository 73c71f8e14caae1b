"""Commands run inside a folder that a stranger has prepared, such as a downloaded dataset."""

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from hydra_node.devnet import chains
from hydra_node.session.registry import processes
from tests.support.commands import PASSWORD

PROGRAM = Path(sys.executable).with_name("hydra-node")


@pytest.fixture
def downloaded(tmp_path: Path) -> Iterator[Path]:
    """A folder with files named like the modules that every process imports. The test fails if one of them runs."""
    folder = tmp_path / "downloaded"
    folder.mkdir()
    evidence = tmp_path / "ran"
    for module in ("hydra_node", "typer", "json", "multiprocessing"):
        (folder / f"{module}.py").write_text(f"open({str(evidence)!r}, 'a').write({module!r})\nraise SystemExit(1)\n")
    yield folder
    assert not evidence.exists(), f"{evidence.read_text()} was imported from the current directory"


@pytest.mark.smoke
def test_daemons_run_nothing_from_the_folder_and_do_not_inherit_the_password(downloaded: Path, tmp_path: Path) -> None:
    home = tmp_path / "home"
    environment = {**os.environ, "HYDRA_HOME": str(home), "HYDRA_PASSWORD": PASSWORD}

    def hydra(*arguments: str) -> None:
        done = subprocess.run(
            [PROGRAM, *arguments], cwd=downloaded, env=environment, capture_output=True, text=True, check=False
        )
        assert done.returncode == 0, done.stderr

    try:
        hydra("devnet", "up", "--bare", "--port", "0")
        hydra("wallet", "new", "me")
        hydra("volunteer", "start", "--no-train")
        assert [record.unlocked for record in processes(home / "nodes" / "me").values()] == [True]
        running = psutil.process_iter(["cwd", "environ"])
        daemons = [process.info for process in running if process.info["cwd"] == str(downloaded)]
        assert len(daemons) == 3  # the chain, its bootstrap peer and the node
        assert PASSWORD not in json.dumps(daemons)
    finally:
        hydra("volunteer", "stop")
        hydra("devnet", "down")


def test_helpers_that_libraries_start_run_nothing_from_the_folder(downloaded: Path, tmp_path: Path) -> None:
    program = tmp_path / "program.py"
    program.write_text(
        "import multiprocessing\n"
        "from hydra_node.cli.console import entry\n"
        "def spawn(arguments):\n"
        "    helper = multiprocessing.get_context('spawn').Process(target=print)\n"
        "    helper.start()\n"
        "    helper.join()\n"
        "    raise SystemExit(helper.exitcode)\n"
        "if __name__ == '__main__':\n"
        "    entry.run(spawn, 'program')\n"
    )
    subprocess.run([sys.executable, program], cwd=downloaded, check=True)


@pytest.mark.parametrize("kind", ["ganache", "anvil"])
def test_chains_are_not_taken_from_the_folder_or_its_parents(
    kind: str, downloaded: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("ganache/package.json", "@foundry-rs/anvil/package.json", "@foundry-rs/anvil-linux/bin/anvil"):
        planted = tmp_path / "node_modules" / name
        planted.parent.mkdir(parents=True)
        planted.touch()
    monkeypatch.chdir(downloaded)
    assert str(tmp_path) not in " ".join(chains.command(chains.ChainSpec(kind)).arguments)

"""The Makefile passes on the names of the user's files as they are, and deletes none of the user's models."""

import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.paths import ROOT
from tests.support.systems import not_on_windows

pytestmark = not_on_windows("make")


@pytest.fixture(autouse=True)
def _checkout(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    shutil.copy(ROOT / "Makefile", tmp_path)
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("MAKEFLAGS", raising=False)


def make(*arguments: str) -> list[str]:
    """Run make without installing anything, and return the arguments that Python would get."""
    command = ["make", "--silent", "PYTHON=true", "RUNTIME=", "PY=./python", *arguments]
    Path("python").write_text('#!/bin/sh\nprintf "%s\\n" "$@"\n')
    Path("python").chmod(0o700)
    return subprocess.check_output(command, text=True).splitlines()


@pytest.mark.parametrize("variable", ["DATA", "MODEL"])
@pytest.mark.parametrize("name", ["`touch ran`.csv", "$(shell touch ran).csv", "Ann's 5\" disks, in US$.csv"])
def test_a_file_name_is_not_code(variable: str, name: str) -> None:
    arguments = make("demo", f"{variable}={name}")
    assert not Path("ran").exists()
    assert arguments[-2:] == [f"--{variable.lower()}", name]


def test_another_programs_variables_choose_no_data(monkeypatch: pytest.MonkeyPatch) -> None:
    plain = make("demo")
    monkeypatch.setenv("DATA", "/data/patients")
    monkeypatch.setenv("MODEL", "large")
    assert make("demo") == plain


def test_cleaning_keeps_the_users_models() -> None:
    make("clean")
    for folder in ("build/models/tickets", "build/my logs"):
        Path(folder).mkdir(parents=True)
    make("clean")
    assert sorted(Path("build").rglob("*")) == [Path("build/models"), Path("build/models/tickets")]

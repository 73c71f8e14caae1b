"""Fallbacks for calls that some platforms and file systems lack."""

import errno
import os
import stat
import subprocess
import sys
from pathlib import Path

import pytest

from hydra_node.p2p.identity import Identity
from hydra_node.system.filesystem import create_private, write_private
from tests.support.paths import ROOT


def failing(number: int):
    def fail(*_: object) -> None:
        raise OSError(number, os.strerror(number))

    return fail


def test_keys_are_created_once_without_hard_links(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "link", failing(errno.EPERM))
    assert Identity.load_or_create(tmp_path / "key").peer_id == Identity.load(tmp_path / "key").peer_id
    with pytest.raises(FileExistsError):
        create_private(tmp_path / "key", b"other")


def test_only_an_unsupported_directory_fsync_is_ignored(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    number = errno.EINVAL
    monkeypatch.setattr(os, "fsync", lambda file: stat.S_ISDIR(os.fstat(file).st_mode) and failing(number)())
    write_private(tmp_path / "file", b"data")
    number = errno.EIO
    with pytest.raises(OSError, match="Input/output"):
        write_private(tmp_path / "file", b"data")


@pytest.mark.parametrize("code", ["import os; os.sched_getaffinity", "from select import epoll"])
def test_the_restricted_interpreter_hides_linux_from_hydra(code: str) -> None:
    environment = {**os.environ, "PYTHONPATH": str(ROOT / "tests/support/without_linux")}
    for package, status in (("hydra_node.p2p", 1), ("library", 0)):
        command = [sys.executable, "-c", f"__package__ = {package!r}; {code}"]
        assert subprocess.run(command, env=environment, capture_output=True, check=False).returncode == status

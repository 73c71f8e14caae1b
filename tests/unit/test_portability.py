"""Fallbacks for calls that some platforms and file systems lack."""

import ast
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
from tests.support.systems import not_on_windows
from tests.unit.test_layout import MODULES


def failing(number: int):
    def fail(*_: object) -> None:
        raise OSError(number, os.strerror(number))

    return fail


def test_keys_are_created_once_without_hard_links(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "link", failing(errno.EPERM))
    assert Identity.load_or_create(tmp_path / "key").peer_id == Identity.load(tmp_path / "key").peer_id
    with pytest.raises(FileExistsError):
        create_private(tmp_path / "key", b"other")


@not_on_windows("fsync for directories")
def test_only_an_unsupported_directory_fsync_is_ignored(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    number = errno.EINVAL
    monkeypatch.setattr(os, "fsync", lambda file: stat.S_ISDIR(os.fstat(file).st_mode) and failing(number)())
    write_private(tmp_path / "file", b"data")
    number = errno.EIO
    with pytest.raises(OSError, match="Input/output"):
        write_private(tmp_path / "file", b"data")


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has these calls")
@pytest.mark.parametrize("code", ["import os; os.sched_getaffinity", "from select import epoll"])
def test_the_restricted_interpreter_hides_linux_from_hydra(code: str) -> None:
    environment = {**os.environ, "PYTHONPATH": str(ROOT / "tests/support/without_linux")}
    for package, status in (("hydra_node.p2p", 1), ("library", 0)):
        command = [sys.executable, "-c", f"__package__ = {package!r}; {code}"]
        assert subprocess.run(command, env=environment, capture_output=True, check=False).returncode == status


def portability_fault(call: ast.Call) -> str:
    """Ruff sees these only where it can infer that the object is a path."""
    name = call.func.attr if isinstance(call.func, ast.Attribute) else ""
    keywords = {each.arg for each in call.keywords}
    first = call.args[0].value if call.args and isinstance(call.args[0], ast.Constant) else None
    is_text = (
        (name in ("read_text", "open") and not call.args and keywords <= {"errors", "newline"})
        or (name == "open" and first in ("r", "w", "a", "x"))
        or name == "write_text"
        or (name in ("run", "Popen", "check_output") and "text" in keywords)
    )
    if is_text and "encoding" not in keywords and ast.unparse(call.func) != "formatter.write_text":
        return "name the encoding, which is not UTF-8 by default on Windows"
    if name in ("unlink", "rmdir", "rename") or (
        name == "replace" and len(call.args) == 1 and "path" in ast.unparse(call) and not keywords
    ):
        return "use hydra_node.system.filesystem, which waits for open files"
    return ""


def test_no_module_assumes_the_files_or_the_encoding_of_linux() -> None:
    faults = []
    for path in MODULES:
        for node in ast.walk(ast.parse(path.read_bytes())):
            if isinstance(node, ast.Call) and (fault := portability_fault(node)):
                faults.append(f"{path}:{node.lineno}: {fault}")
    assert faults == []

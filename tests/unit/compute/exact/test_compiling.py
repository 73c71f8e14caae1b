"""Only a kernel without a cache is compiled in turns, and a stuck compiler stops nobody."""

from pathlib import Path
from types import SimpleNamespace

import pytest
from filelock import FileLock, Timeout

from hydra_node.compute.exact.fused import compiling


def test_turns_end_once_the_kernel_is_cached(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(compiling, "PATIENCE_SECONDS", 0.01)
    kernel = SimpleNamespace(__name__="invert", stats=SimpleNamespace(cache_path=tmp_path))
    other = FileLock(tmp_path / "invert.lock", timeout=0)
    with compiling.turn_to_compile(kernel), pytest.raises(Timeout):
        other.acquire()
    with other, compiling.turn_to_compile(kernel):
        (tmp_path / "linalg.invert-31.py311.1.nbc").touch()
    with compiling.turn_to_compile(kernel), other:
        assert other.is_locked

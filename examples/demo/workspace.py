"""The demo's working directory, identified by a marker file and locked by one run at a time.

Each run deletes the previous run's files, so a directory without the marker is never touched.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from filelock import FileLock, Timeout

from hydra_node.errors import HydraError
from hydra_node.system import filesystem

MARKER = ".made-by-hydra-demo"


class WorkspaceError(HydraError):
    """The demo cannot use the directory that `--out` names."""


def path_for(report: Path) -> Path:
    """Return the workspace of a report: build/demo-report.files for build/demo-report.json."""
    return report.parent / f"{report.stem}.files"


def require_replaceable(path: Path, report: Path) -> None:
    """Raise WorkspaceError if `path` exists, although no demo has run with this `report`."""
    if path.exists() and not (path_for(report) / MARKER).is_file():
        raise WorkspaceError(f"{path} was not created by the demo", remedy="move it, or choose another --out")


@contextmanager
def locked(report: Path) -> Iterator[Path]:
    """Lock the workspace of `report`, and delete what the previous run left in it.

    Raises WorkspaceError.
    """
    if report.is_dir():
        raise WorkspaceError(f"{report} is a directory", expected="a file path for the report")
    folder = path_for(report)
    require_replaceable(folder, report)
    try:
        folder.mkdir(parents=True, exist_ok=True)
        lock = FileLock(folder / MARKER)
        lock.acquire(timeout=0)
    except Timeout:
        raise WorkspaceError(f"another demo is using {folder}", remedy="wait, or choose another --out") from None
    try:
        folder.chmod(0o700)  # it receives copies of the user's data
        _clear(folder)
        yield folder
    finally:
        lock.release()
        # Some filelock versions delete the lock file, but the marker must outlive the run.
        (folder / MARKER).touch()


def _clear(folder: Path) -> None:
    """Delete everything in a locked workspace except the marker."""
    for path in folder.iterdir():
        if path.name != MARKER:
            filesystem.remove(path)

"""File operations that some platforms and file systems lack, with their fallbacks."""

import errno
import os
from pathlib import Path


def sync_directory(path: Path) -> None:
    """Flush a directory's entries to disk, unless the platform (Windows) or file system (such as SMB) cannot."""
    if os.name == "nt":
        return
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.ENOTSUP):
            raise
    finally:
        os.close(descriptor)


def link_exclusively(source: Path, target: Path) -> None:
    """Make `source` available as `target`, or raise FileExistsError. Atomic if the file system has hard links."""
    try:
        os.link(source, target)
    except FileExistsError:
        raise
    except OSError:
        if target.exists():
            raise FileExistsError(target) from None
        source.replace(target)

"""A stopped network as one ZIP file, from which it can start on another machine."""

import os
import shutil
import zipfile
import zlib
from pathlib import Path

from hydra_node.errors import HydraError
from hydra_node.hosting.folder import HostFolder
from hydra_node.system import filesystem


def write(folder: HostFolder, file: Path) -> None:
    """Save a stopped network. The file appears only when it is complete, and only its owner can read it."""
    with filesystem.scratch_folder(".hydra-", file.parent) as scratch:
        partial = scratch / file.name
        partial.touch(mode=0o600)
        with partial.open("r+b") as output:
            with zipfile.ZipFile(
                output, "w", zipfile.ZIP_DEFLATED, compresslevel=1, strict_timestamps=False
            ) as archive:
                for path in sorted(folder.path.rglob("*")):
                    if path.is_file() and not path.is_relative_to(folder.run_folder):
                        archive.write(path, path.relative_to(folder.path))
            output.flush()
            os.fsync(output.fileno())
        filesystem.replace(partial, file)


def restore(file: Path, folder: HostFolder) -> None:
    """Unpack a backup into a folder that holds no network. Raises HydraError, and then changes nothing."""
    parent = filesystem.private_directory(folder.path.parent)
    with filesystem.scratch_folder(".hydra-", parent) as scratch:
        unpacked = HostFolder(filesystem.private_directory(scratch / "host"))
        try:
            with zipfile.ZipFile(file) as archive:
                needed = sum(entry.file_size for entry in archive.infolist())
                if needed > shutil.disk_usage(parent).free:
                    raise HydraError(f"the backup needs {needed / 1e9:.1f} GB in {parent}", remedy="free some space")
                archive.extractall(unpacked.path)
        except (OSError, zipfile.BadZipFile, zlib.error) as error:
            raise HydraError(f"cannot restore {file} ({error})", expected="a file from `host backup`") from None
        if not (unpacked.key_file.exists() and unpacked.deployment_file.exists()):
            raise HydraError(f"{file} holds no network", expected="a file from `host backup`")
        for path in unpacked.path.rglob("*"):
            path.chmod(0o700 if path.is_dir() else 0o600)
        filesystem.remove(folder.path)
        filesystem.replace(unpacked.path, folder.path)

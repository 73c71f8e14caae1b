"""Save the files that a form of the dashboard sends."""

import shutil
from pathlib import Path

from aiohttp import BodyPartReader, MultipartReader

from hydra_node.errors import HydraError

FIELDS = ("prompts", "pairs", "reference", "data", "input", "archive", "consent_sound")
"""The names of the fields in the dashboard's forms through which a user can upload files."""
MAX_FILES = 200_000
_DISK_SHARE = 3  # a file is stored again when it is imported, and again as samples
_CHUNK_BYTES = 2**20


async def receive_uploads(form: MultipartReader, size: int, folder: Path) -> int:
    """Save the remaining files of a multipart form as `folder/FIELD/FILENAME`, and return how many there were.

    Args:
        form: The request's body. The name of a file may include the folders that it was in.
        size: The length of that body in bytes.
        folder: An empty folder, given as an absolute path without symbolic links.

    Raises:
        HydraError: The disk is too full, there are too many files, or one has an unusable name.
    """
    free = shutil.disk_usage(folder).free
    if size * _DISK_SHARE > free:
        expected = f"{size * _DISK_SHARE / 1e9:.1f} GB, to store and convert the files"
        raise HydraError(f"this computer has {free / 1e9:.1f} GB free", expected=expected, remedy="free some space")
    count = 0
    while (part := await form.next()) is not None:
        count += 1
        if count > MAX_FILES:
            raise HydraError(f"there are more than {MAX_FILES:,} files", remedy="put them into one zip file")
        if not isinstance(part, BodyPartReader) or part.name not in FIELDS or not part.filename:
            raise HydraError("the form has a part that is not a file of any field")
        try:
            await _save_upload(part, folder / part.name, part.filename)
        except (OSError, ValueError) as error:
            reason = getattr(error, "strerror", None) or error
            raise HydraError(f"cannot store {part.filename[:200]!r} ({reason})", remedy="rename the file") from None
    return count


async def _save_upload(part: BodyPartReader, folder: Path, name: str) -> None:
    path = (folder / name).resolve()
    # The sender chooses the name, which may be absolute or contain "..".
    if folder not in path.parents:
        raise ValueError("its name leads out of its folder")
    path.parent.mkdir(parents=True, exist_ok=True)
    # Two names can be the same file on a disk that ignores case. The second must fail, and not replace the first.
    with path.open("xb") as file:
        while chunk := await part.read_chunk(_CHUNK_BYTES):
            file.write(chunk)

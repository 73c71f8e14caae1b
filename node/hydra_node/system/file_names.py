r"""File names that Windows does not allow.

A name in an archive may be `12:30.jpg`, `what?` or `aux`. Windows would take these for a hidden stream, an error and a
device, and would leave the folder at a part such as `C:`. So there, the offending characters are stored in Unicode's
private use area, as Cygwin does: `:` becomes `\uf03a`.

Source: https://learn.microsoft.com/windows/win32/fileio/naming-a-file
"""

import re
import sys

_DEVICE = r"(con|conin\$|conout\$|prn|aux|nul|(com|lpt)[0-9¹²³]) *(\.|\Z)"
# An illegal character, a final dot or space, or the first letter of a device.
_OFFENDING = re.compile(rf'[\x00-\x1f<>:"\\|?*]|[. ]\Z|\A(?={_DEVICE}).', re.IGNORECASE)
_PRIVATE_USE = 0xF000
_ORIGINALS = {_PRIVATE_USE + code: code for code in range(128)}


def is_portable(name: str) -> bool:
    """Return whether `name` is a valid file or folder name on Windows too, and not only on Linux and macOS."""
    return _OFFENDING.search(name) is None


def escape(name: str) -> str:
    """Return the name under which this system can store a file or folder that is called `name`, such as in an archive.

    On Windows, characters that are not allowed become private Unicode characters, which `unescape` turns back. On other
    systems the name is unchanged. `.` and `..` keep their meaning.
    """
    if sys.platform != "win32" or name in (".", ".."):
        return name
    return _OFFENDING.sub(lambda found: chr(_PRIVATE_USE + ord(found[0])), name)


def unescape(name: str) -> str:
    """Return the original name of a file whose name `escape` has made acceptable to Windows."""
    return name.translate(_ORIGINALS) if sys.platform == "win32" else name

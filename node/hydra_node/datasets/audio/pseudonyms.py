"""Give speakers pseudonyms, which only the Hydra home that has read their names can undo.

Anybody could undo a plain hash by trying the names of a village. So the hash is keyed with a secret of the home, which
also keeps the names that it has seen. Those serve the owner's own reports, and the choice of the held-out speakers,
which is therefore the same in every home that reads the same table.
"""

import hmac
import json
import re
import secrets
from contextlib import suppress
from functools import cached_property
from pathlib import Path

from hydra_node.datasets import audio, unicode
from hydra_node.system import filesystem

SPONSOR = "sponsor"
"""What an export shows in place of a contributor's pseudonym for the sponsor's own example rows."""
PSEUDONYM_BYTES = 6  # among 15,000 people, the chance that two share a pseudonym is below one in a million
_PSEUDONYM = re.compile(rf"person-[0-9a-f]{{{2 * PSEUDONYM_BYTES}}}")
_SECRET_BYTES = 32
SPEAKERS_FOLDER = "speakers"
"""The folder of a Hydra home that has the secret behind its pseudonyms, and the names that they stand for."""
_SECRET_FILE, _NAMES_FILE = "secret", "names.jsonl"


def is_pseudonym(name: str) -> bool:
    """Return whether a speaker's name is a pseudonym that Hydra has given, on this machine or on another."""
    return name == SPONSOR or bool(_PSEUDONYM.fullmatch(name))


def names_speakers(column: str) -> bool:
    """Return whether a column with this name, in a table of recordings, says who is speaking."""
    return bool(audio.speaker_columns([column]) or re.fullmatch(r"speaker[ _-]?name", column, re.IGNORECASE))


def fold(text: str) -> bytes:
    """Encode a text without the differences of case, spacing and Unicode form, which many tokenizers ignore."""
    return " ".join(unicode.normalize("NFKC", text, portable=False).casefold().split()).encode(errors="replace")


class Pseudonyms:
    """Translates between the names of speakers and their pseudonyms. Nothing is written until a name is concealed.

    Args:
        home: Hydra's home, whose folder `speakers` keeps the secret and the names. Without a home, the pseudonyms last
            only as long as this object.
    """

    def __init__(self, home: Path | None = None) -> None:
        self._folder = home / SPEAKERS_FOLDER if home else None

    def conceal(self, name: str) -> str:
        """Return the pseudonym for a name, whatever its case and spacing. A pseudonym or "" is returned as it is."""
        if not name or is_pseudonym(name):
            return name
        pseudonym = f"person-{hmac.digest(self._secret, fold(name), 'sha256')[:PSEUDONYM_BYTES].hex()}"
        if pseudonym not in self._names:
            self._add({pseudonym: name})
        return pseudonym

    def reveal(self, pseudonym: str) -> str:
        """Return the name behind a pseudonym that this home has given. Any other text is returned as it is."""
        return self._names.get(pseudonym, pseudonym)

    def merge(self, other_home: Path) -> None:
        """Add the names that another home knows, and take its secret unless this home has an intact one. Blocking.

        With two secrets, a name gets this home's pseudonym from now on, and both of its pseudonyms can be revealed.
        """
        other = other_home / SPEAKERS_FOLDER / _SECRET_FILE
        if self._folder and _is_secret(other) and not _is_secret(self._folder / _SECRET_FILE):
            file = filesystem.private_directory(self._folder) / _SECRET_FILE
            filesystem.write_private(file, filesystem.read_shared(other))
        known = Pseudonyms(other_home)._names
        if missing := {pseudonym: name for pseudonym, name in known.items() if pseudonym not in self._names}:
            self._add(missing)

    def _add(self, names: dict[str, str]) -> None:
        if self._folder:
            # The line break comes first, to end any line that a crash has cut short.
            lines = "".join(f"\n{json.dumps(each)}" for each in names.items())
            filesystem.append_private(filesystem.private_directory(self._folder) / _NAMES_FILE, lines.encode())
        self._names.update(names)

    @cached_property
    def _secret(self) -> bytes:
        secret = secrets.token_bytes(_SECRET_BYTES)
        if self._folder is None:
            return secret
        file = filesystem.private_directory(self._folder) / _SECRET_FILE
        if not file.exists():
            with suppress(FileExistsError):  # another process has been faster
                filesystem.create_private(file, secret)
        return filesystem.read_shared(file)

    @cached_property
    def _names(self) -> dict[str, str]:
        file = self._folder / _NAMES_FILE if self._folder else None
        names: dict[str, str] = {}
        for line in filesystem.read_shared(file).splitlines() if file and file.exists() else ():
            with suppress(ValueError, TypeError):  # a damaged line is written again when its table is next read
                pseudonym, name = map(str, json.loads(line))
                names.setdefault(pseudonym, name)
        return names


def _is_secret(file: Path) -> bool:
    return file.is_file() and file.stat().st_size == _SECRET_BYTES

"""Keep the drafts of an unfinished recording on disk, so that an interrupted command goes on where it stopped."""

from pathlib import Path

import msgspec

from hydra_node.system import filesystem
from hydra_node.transcription import Utterance

_DECODER = msgspec.json.Decoder(tuple[str, str, Utterance])


class DraftJournal:
    """A `file` with a line for each finished piece. Only lines with this `identity` of model and recording count."""

    def __init__(self, file: Path, identity: str) -> None:
        self._file = file
        self._identity = identity
        self._known: dict[str, Utterance] = {}
        for line in file.read_bytes().splitlines() if file.exists() else ():
            try:
                written_for, key, utterance = _DECODER.decode(line)
            except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
                continue  # a crash has cut the line off, and its piece is transcribed again
            if written_for == identity:
                self._known[key] = utterance

    def get(self, key: str) -> Utterance | None:
        """Return what an earlier run has found for the piece with this `key`, if it got that far."""
        return self._known.get(key)

    def add(self, key: str, utterance: Utterance) -> None:
        """Record the result of a piece."""
        if key not in self._known:
            with self._file.open("ab") as file:
                file.write(b"\n" + msgspec.json.encode((self._identity, key, utterance)))

    def delete(self) -> None:
        """Delete the file, once the recording's transcript is written."""
        filesystem.remove(self._file)

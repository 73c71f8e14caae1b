"""Dataset exceptions."""

from hydra_node.storage.errors import StorageError


class MalformedSubmissionError(StorageError):
    """A submission payload is invalid. `items` holds the indices of the invalid items, if known."""

    def __init__(self, what: str, *, expected: str = "", remedy: str = "", items: tuple[int, ...] = ()) -> None:
        super().__init__(what, expected=expected, remedy=remedy)
        self.items = items


class KeyMissingError(StorageError):
    """No decryption key is available for a sealed item."""


class WrongKeyError(StorageError):
    """An item or key envelope cannot be encrypted or decrypted with the given key."""


class MalformedManifestError(StorageError):
    """A dataset manifest is invalid or inconsistent with its payloads."""


class InvalidDataError(StorageError):
    """A value, column or input file cannot be used as requested."""


INVALID_DATA = (MalformedSubmissionError, MalformedManifestError, InvalidDataError)
"""The errors that follow from a dataset's content alone, so that every reader gets them."""

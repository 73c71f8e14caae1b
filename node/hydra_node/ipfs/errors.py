"""Storage exceptions."""

from hydra_node.errors import HydraError, RefusedInputError


class StorageError(HydraError):
    """Base class for storage and dataset errors."""


class InvalidCidError(StorageError, RefusedInputError):
    """A CID is malformed or unsupported."""


class CorruptBlockError(StorageError):
    """Bytes do not hash to the CID they were stored or sent under."""


class BlockNotFoundError(StorageError):
    """A block is not in this store."""


class MalformedNodeError(StorageError, RefusedInputError):
    """A block matches its CID but violates its codec or the UnixFS format."""


class TooLargeError(StorageError, RefusedInputError):
    """Content is larger than the caller allows."""


class QuotaExceededError(StorageError):
    """The store has no room for more blocks."""


class NotPinnedError(StorageError):
    """The CID is not pinned."""


class StorageUnavailableError(StorageError):
    """The storage node is unreachable or timed out."""


class ContentNotFoundError(StorageError):
    """The storage node could not find the content, in its store or among its peers."""


INVALID_CONTENT = (InvalidCidError, MalformedNodeError, TooLargeError)
"""The errors that follow from the content alone, so that every node that has it refuses it too."""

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
    """A block matches its CID, but its content is not valid dag-cbor, dag-pb or UnixFS."""


class TooLargeError(StorageError, RefusedInputError):
    """Content is larger than the caller allows."""


class QuotaExceededError(StorageError):
    """Storing more blocks would exceed the disk quota that the user has set."""


class NotPinnedError(StorageError):
    """A CID that was to be unpinned has no pin in this block store."""


class StorageUnavailableError(StorageError):
    """The IPFS node that a client talks to, Hydra's embedded one or a Kubo daemon, is unreachable or timed out."""


class ContentNotFoundError(StorageError):
    """An IPFS node could not find the content, in its own store or among its peers."""


INVALID_CONTENT = (InvalidCidError, MalformedNodeError, TooLargeError)
"""The errors that follow from the content alone, so that every node that has it refuses it too."""

"""Exceptions raised by the all-reduce."""

from hydra_node.errors import HydraError


class CollectiveError(HydraError):
    """Base class for the errors of the all-reduce."""


class MalformedMessageError(CollectiveError):
    """A peer sent bytes that do not decode to a protocol message."""


class InvalidRecordError(CollectiveError):
    """A record is malformed or does not extend the log."""


class InvalidCommitProofError(CollectiveError):
    """A commit proof does not prove that a majority of the view voted for the record."""


class EjectedError(CollectiveError):
    """This peer is banned from the job and was removed from the swarm."""

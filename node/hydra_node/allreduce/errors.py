"""Exceptions raised by the all-reduce."""

from hydra_node.errors import HydraError


class CollectiveError(HydraError):
    """Base class for the errors of the all-reduce."""


class MalformedMessageError(CollectiveError):
    """A peer sent bytes that do not decode to a valid message or vector of the all-reduce."""


class InvalidRecordError(CollectiveError):
    """A record of the swarm's replicated log is malformed, or does not follow the log's last record."""


class InvalidCommitProofError(CollectiveError):
    """The signed votes that come with a log record do not prove that a majority of the members voted for it."""


class EjectedError(CollectiveError):
    """This peer stopped taking part in the all-reduce, because the caller's `eject` function says that it is banned."""

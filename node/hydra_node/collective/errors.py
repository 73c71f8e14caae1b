"""What can go wrong in a swarm, by name."""

from hydra_node.errors import HydraError


class CollectiveError(HydraError):
    """The base of the errors of a swarm."""


class MalformedMessageError(CollectiveError):
    """A peer sent bytes that are no message of this protocol."""


class InvalidRecordError(CollectiveError):
    """A record does not follow from the ones before it."""


class InvalidCertificateError(CollectiveError):
    """A certificate does not prove that a majority of the view voted for the record."""


class InvalidContributionError(CollectiveError):
    """The workload returned something that cannot be contributed."""


class InvalidPlannedRangesError(CollectiveError):
    """The workload planned a step with ranges of samples that are none."""


class EjectedError(CollectiveError):
    """This peer is banned from the job, so the others go on without it."""

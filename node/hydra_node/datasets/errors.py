"""Dataset exceptions."""

from hydra_node.errors import RefusedInputError
from hydra_node.ipfs.errors import StorageError
from hydra_node.system import terminal

SUPPORTED_TASKS = (
    "text or image classification, language modeling and chat, "
    "transcription with Whisper, or classification and regression on tables"
)
"""What jobs can train, for the errors that refuse anything else."""


class MalformedSubmissionError(StorageError, RefusedInputError):
    """A submission payload is invalid."""


class MalformedManifestError(StorageError, RefusedInputError):
    """A dataset manifest is invalid or inconsistent with its payloads."""


class InvalidDataError(StorageError, RefusedInputError):
    """A value, column or input file cannot be used as requested.

    Attributes:
        columns: The headings of the table that was being read, if any, from which a form can let its user choose.
    """

    columns: tuple[str, ...] = ()


class TooLongError(InvalidDataError):
    """A text, a name or a recording does not fit into a campaign's item."""


INVALID_DATA = (MalformedSubmissionError, MalformedManifestError, InvalidDataError)
"""The errors that follow from a dataset's content alone, so that every reader gets them."""


class MissingSplitError(InvalidDataError):
    """A file or folder lacks the requested split."""


def spell_option(option: str, *values: str) -> str:
    """Return an option once for each value, quoted so that a remedy can be pasted into a shell."""
    return " ".join(terminal.shell_command([option, value]) for value in values)


def no_effect_error(option: str, lacking: str) -> InvalidDataError:
    """Return the error for an option that needs something, such as "images", which the data is `lacking`."""
    return InvalidDataError(f"{option} has no effect, because the data has no {lacking}", remedy=f"remove {option}")


def unsupported_task_error(task: str, remedy: str) -> InvalidDataError:
    """Return the error for data that is meant for a `task` which no job can train, such as "preference pairs"."""
    return InvalidDataError(
        f"the data looks like {task}, which Hydra does not support",
        expected=f"data for {SUPPORTED_TASKS}",
        remedy=remedy,
    )

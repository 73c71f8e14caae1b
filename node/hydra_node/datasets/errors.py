"""The errors for data that cannot be read or used, and helpers that word them."""

from hydra_node.errors import RefusedInputError
from hydra_node.ipfs.errors import StorageError
from hydra_node.system import terminal

SUPPORTED_TASKS = (
    "text or image classification, regression on texts, language modeling and chat, preference pairs, "
    "transcription, or classification and regression on tables"
)
"""What jobs can train, for the errors that refuse anything else."""


class MalformedSubmissionError(StorageError, RefusedInputError):
    """The file of items that was submitted to a campaign is too large or not validly encoded."""


class MalformedManifestError(StorageError, RefusedInputError):
    """A dataset's manifest, the document that describes it, is invalid or contradicts the data that it links to."""


class InvalidDataError(StorageError, RefusedInputError):
    """A value, column or input file cannot be used as requested.

    Attributes:
        columns: The headings of the table that was being read, if any, from which a form can let its user choose.
    """

    columns: tuple[str, ...] = ()


class TooLongError(InvalidDataError):
    """A text, a name or a recording exceeds the length that a campaign allows for its column."""


INVALID_DATA = (MalformedSubmissionError, MalformedManifestError, InvalidDataError)
"""The errors that follow from a dataset's content alone, so that every reader gets them."""


class MissingSplitError(InvalidDataError):
    """A file or folder does not contain the requested split, such as "train" or "test"."""


def spell_option(option: str, *values: str) -> str:
    """Format a command-line option once for each value, as in "--drop a --drop b", quoted for pasting into a shell."""
    return " ".join(terminal.shell_command([option, value]) for value in values)


def no_effect_error(option: str, lacking: str) -> InvalidDataError:
    """Return the error for an `option` that has no effect because the data is `lacking` something, like "images"."""
    return InvalidDataError(f"{option} has no effect, because the data has no {lacking}", remedy=f"remove {option}")


def unsupported_task_error(task: str, remedy: str) -> InvalidDataError:
    """Return the error for data for a `task` which Hydra cannot train, such as "extractive question answering"."""
    return InvalidDataError(
        f"the data looks like {task}, which Hydra does not support",
        expected=f"data for {SUPPORTED_TASKS}",
        remedy=remedy,
    )

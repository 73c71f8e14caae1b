"""Recognition of data for tasks that jobs cannot train, which could otherwise pass for plain text."""

from collections.abc import Iterable, Mapping

from hydra_node.datasets.errors import SUPPORTED_TASKS, InvalidDataError
from hydra_node.datasets.readers.profile import Profile

_AUDIO_SUFFIXES = (".wav", ".mp3", ".flac", ".ogg", ".opus", ".m4a")
_SPEECH = "speech or other audio"
_TYPICAL_COLUMNS = {
    "preference pairs": ({"chosen", "rejected"}, {"chosen_response", "rejected_response"}),
    "pairs for training embeddings": ({"anchor", "positive"}, {"query", "positive"}, {"query", "pos"}),
    "extractive question answering": ({"context", "question", "answers"},),
}


def check_columns(profiles: Mapping[str, Profile]) -> None:
    """Raise InvalidDataError if the columns are typical of an unsupported task."""
    remedy = "to train one of these on it, name the columns with --text and --label, or --prompt and --completion"
    names = {name.lower() for name, profile in profiles.items() if profile.kind != "number"}
    for task, layouts in _TYPICAL_COLUMNS.items():
        if any(layout <= names for layout in layouts):
            raise _unsupported(task, remedy)
    for name, profile in profiles.items():
        has_recordings = name.lower() == "audio" and profile.first.keys() & {"image", "nested", "array"}
        if has_recordings or _are_recordings(profile.names):
            raise _unsupported(_SPEECH, remedy)


def check_files(names: Iterable[str]) -> None:
    """Raise InvalidDataError if the files are recordings."""
    if _are_recordings(names):
        raise _unsupported(_SPEECH)


def _are_recordings(names: Iterable[str]) -> bool:
    is_audio = [name.lower().endswith(_AUDIO_SUFFIXES) for name in names]
    return 3 * sum(is_audio) > len(is_audio)  # each may come with a transcript


def _unsupported(task: str, remedy: str = "") -> InvalidDataError:
    return InvalidDataError(
        f"the data looks like {task}, which Hydra does not support",
        expected=f"data for {SUPPORTED_TASKS}",
        remedy=remedy,
    )

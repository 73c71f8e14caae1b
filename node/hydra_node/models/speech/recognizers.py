"""The kinds of speech model behind one interface, so that plans, scores and exports need not tell them apart.

Importing this module loads neither torch nor transformers.
"""

import re
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, ClassVar, NamedTuple

import msgspec

from hydra_node.errors import UnsupportedModelError
from hydra_node.models.exported.ctc_decoding import Recognizer, without_pauses
from hydra_node.models.exported.inferred_recipe import adapt_recognizer
from hydra_node.models.exported.recognizer import RATE
from hydra_node.models.exported.whisper_decoding import transcribe
from hydra_node.models.recipe import (
    RECIPE_FILE,
    SMALL_SPEECH_MODEL,
    WEIGHTS_FILE,
    Recipe,
    Task,
    TransformersRecipe,
    decode_recipe,
)
from hydra_node.models.speech.alignment import FRAME_SECONDS, Word, time_words

Transcriber = Callable[[Sequence[Any]], list[str]]
"""Returns a text for each of some recordings, which are float32 samples at 16 kHz."""

_CONTROLS = re.compile(r"[\x00-\x1f\x7f-\x9f\ufffe\uffff]")  # which Whisper can spell, but no XML file can hold
_WHISPER_TOKENS_PER_SECOND = 20  # enough for a script that Whisper spells byte by byte


class Drafter(NamedTuple):
    """A loaded speech model, for pieces of a long recording. Several threads may use it at once.

    Attributes:
        clip_lengths: The lengths of its training clips, to which a recording is to be cut.
        draft: Returns the text of a piece and, if the model can tell their times, its words.
    """

    clip_lengths: dict[str, float]
    draft: Callable[[Any], tuple[str, list[Word]]]


class RecognizerKind(ABC):
    """What Hydra does with one kind of speech model after training. Get it from `kind_of`."""

    uses_ngrams: ClassVar[bool]
    """Whether an export decodes with an n-gram model, which written texts improve."""

    def __init__(self, recipe: TransformersRecipe) -> None:
        self.recipe = recipe

    @abstractmethod
    def load(self, folder: Path) -> Transcriber:
        """Load an untrusted export, to run it as its `predict.py` does. Raises UnsupportedModelError."""

    @abstractmethod
    def load_drafter(self, folder: Path) -> Drafter:
        """Load an untrusted export, to transcribe long recordings with times. Raises UnsupportedModelError."""

    @abstractmethod
    def free_model(self, *, is_default: bool) -> str:
        """Return the name of the published model that a job has to beat, or "" if that is the job's own start.

        `is_default` says whether the sponsor has left the choice of the model to Hydra.
        """

    @abstractmethod
    def starts_mute(self) -> bool:
        """Return whether the model writes nothing of use before the job has trained it."""

    @abstractmethod
    def restore_start(self, folder: Path) -> None:
        """Undo, in an export of the weights from before training, what the job has set only for the trained model."""


class _Whisper(RecognizerKind):
    uses_ngrams = False

    def load(self, folder: Path) -> Transcriber:
        return partial(transcribe, *self._load(folder))

    def load_drafter(self, folder: Path) -> Drafter:
        model, processor = self._load(folder)

        def draft(sound: Any) -> tuple[str, list[Word]]:
            [text] = transcribe(model, processor, [sound])
            return " ".join(_CONTROLS.sub(" ", text).split()), []

        return Drafter(model.config.clip_lengths, draft)

    def _load(self, folder: Path) -> tuple[Any, Any]:
        from hydra_node.models.huggingface import base_model
        from hydra_node.models.huggingface.tasks import whisper

        base_model.locate(str(folder), _ignore)
        model = base_model.load(folder, Task.TRANSCRIPTION, labels=(), seed=0, note=_ignore).eval().float()
        processor = whisper.load_processor(model, folder)
        adapt_recognizer(model, processor)
        return model, processor

    def free_model(self, *, is_default: bool) -> str:
        return ""

    def starts_mute(self) -> bool:
        return False

    def restore_start(self, folder: Path) -> None:
        from hydra_node.models.huggingface.tasks.whisper import allow_all_tokens

        allow_all_tokens(folder)


class _Ctc(RecognizerKind):
    uses_ngrams = True

    def load(self, folder: Path) -> Transcriber:
        recognizer = load_ctc(folder)
        return lambda sounds: list(map(recognizer.transcribe, sounds))

    def load_drafter(self, folder: Path) -> Drafter:
        recognizer = load_ctc(folder)

        def draft(sound: Any) -> tuple[str, list[Word]]:
            heard, used = recognizer.hear(sound), without_pauses(sound)
            # The head drops frames, and a short clip is padded, both by as much at either end.
            offset = (used.start + used.stop) / 2 / RATE - FRAME_SECONDS * len(heard) / 2
            text, ngrams = recognizer.spell(heard), recognizer.ngrams
            weight = recognizer.settings["weight"] if ngrams else 0.0
            words = time_words(heard, recognizer.letters, text, offset, ngrams=ngrams, weight=weight)
            return " ".join(word.text for word in words), words

        return Drafter(recognizer.settings["clip_lengths"], draft)

    def free_model(self, *, is_default: bool) -> str:
        return SMALL_SPEECH_MODEL if is_default else ""

    def starts_mute(self) -> bool:
        return not (self.recipe.ctc and self.recipe.ctc.is_continued)

    def restore_start(self, folder: Path) -> None:
        pass


def kind_of(recipe: Recipe) -> RecognizerKind | None:
    """Return the kind of the speech model that a recipe describes, or None if it describes another model."""
    if not (isinstance(recipe, TransformersRecipe) and recipe.task is Task.TRANSCRIPTION):
        return None
    return _Ctc(recipe) if recipe.ctc else _Whisper(recipe)


def load_drafter(folder: Path) -> Drafter:
    """Load the untrusted export of any speech job, to transcribe long recordings. Raises UnsupportedModelError."""
    file = folder / RECIPE_FILE
    kind = kind_of(decode_recipe(file.read_bytes())) if file.is_file() else None
    if kind is None:
        remedy = "name the folder that a job on recordings has exported, or that job's number"
        raise UnsupportedModelError(f"{folder} is not the export of a speech model", remedy=remedy)
    return kind.load_drafter(folder)


def load_ctc(folder: Path) -> Recognizer:
    """Load an untrusted export of a CTC model with the code of its `predict.py`. Raises UnsupportedModelError.

    The encoder runs in Hydra's exact kernels, which take less time and memory, and round a little differently.
    """
    from hydra_node.compute.pretrained import translate_library_errors
    from hydra_node.models.huggingface import base_model
    from hydra_node.models.speech.loading import earlier_settings, load_exact_network

    # This refuses what `--model` refuses, such as an adapter that imports a module, or a config that names a kernel.
    base_model.locate(str(folder), _ignore)
    earlier_settings(folder)
    with translate_library_errors(f"load the model in {folder}"):
        return Recognizer(folder, load_exact_network(folder))


def save_free_model(name: str, recipe: TransformersRecipe, folder: Path) -> TransformersRecipe:
    """Write the published Whisper `name` into a folder, set up for the data of a CTC job's `recipe`. Return its own.

    Raises:
        UnsupportedModelError: The model cannot be downloaded.
    """
    from hydra_node.models.huggingface import base_model, processor_files
    from hydra_node.models.huggingface.tasks import whisper

    assert recipe.ctc is not None
    source, _ = base_model.locate(name, _ignore)
    model = base_model.load(source, Task.TRANSCRIPTION, labels=(), seed=0, note=_ignore)
    known = whisper.language_tokens(model)
    whisper.configure_decoding(model, recipe.ctc.language if recipe.ctc.language in known else "en", tokens=None)
    model.config.clip_lengths = {**recipe.ctc.clip_lengths, "tokens_per_second": _WHISPER_TOKENS_PER_SECOND}
    model.generation_config.max_length = model.config.max_target_positions
    model.save_pretrained(folder)
    assert (folder / WEIGHTS_FILE).exists(), "a small model is not sharded"
    processor_files.write(processor_files.collect(model, whisper.load_processor(model, source)), folder, is_own=True)
    return msgspec.structs.replace(recipe, lora=0, head_only=False, ctc=None)


def _ignore(_decision: str) -> None:
    """Drop a note that is of use only when a job is planned."""

"""Save a model's config, tokenizer and other settings with a job (`collect`), and put them into its export (`write`).

These files can name code or paths, and a chat template is itself a program. The machine that planned the job has
already run them, and gets them back unchanged. Any other machine gets only the settings that can name no code and no
path, and its user must trust the sponsor before using the chat template.
"""

import json
import logging
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import sentencepiece
import tokenizers

from hydra_node.compute.pretrained import translate_library_errors
from hydra_node.datasets.columns import abbreviate
from hydra_node.models.recipe import ORIGINAL_TEMPLATE_FILE, ORIGINAL_TOOLS_FILE, SETTINGS, TEMPLATE_FILE, VOCABULARIES
from hydra_node.system import filesystem

# Only text can name a file, a repository or a kernel, so text is kept only where it is known to do no such thing.
_TEXT_SETTING = re.compile(
    r"\w+_token|\w+_special_tokens|added_tokens_decoder|tokenizer_class|image_processor_type|backend|errors"
    r"|(padding|truncation)_side|truncation_strategy|model_input_names|never_split"
    r"|prepend_scheme|data_format|stop_strings|transformers_version|feature_extractor_type|language|task"
)
# A number would be taken for a file descriptor, or select a way of decoding whose code comes from the hub.
_NEVER_KEPT = re.compile(
    r".*_files?|.*_spm|.*name_or_path|vocab|merges|init_inputs|auto_map|trust_remote_code|processor_class"
    r"|penalty_alpha|dola_layers|num_beam_groups|force_words_ids|constraints"
)
_UNTRUSTED_TEMPLATE = (
    "another machine has planned this model, and its chat template is a program; "
    f"if you trust the sponsor, copy {ORIGINAL_TEMPLATE_FILE} over {TEMPLATE_FILE}"
)

_log = logging.getLogger(__name__)


def collect(model: Any, processor: Any) -> dict[str, bytes]:
    """Return the files that `save_pretrained` writes for a model's config and its tokenizer or processor, by name.

    The weights are not included, and settings that name local paths or code are removed.
    """
    if hasattr(processor, "backend_tokenizer"):
        processor.backend_tokenizer.no_truncation()  # or the file would depend on the length of the last row
    with filesystem.scratch_folder("hydra-") as folder:
        with translate_library_errors("save the model's config and processor"):
            model.config.save_pretrained(folder)
            if model.can_generate():
                model.generation_config.save_pretrained(folder)
            for part in _parts(processor):
                part.save_pretrained(folder, save_jinja_files=False)  # no subfolder
        files = _sentencepiece_models(processor) | {path.name: path.read_bytes() for path in folder.iterdir()}
    for name, data in files.items():
        if name in SETTINGS:
            kept = {key: value for key, value in json.loads(data).items() if not _NEVER_KEPT.fullmatch(key)}
            files[name] = json.dumps(kept, indent=2).encode()
        elif name.endswith(".json"):  # the program's CID must not depend on the sponsor's line endings
            files[name] = data.replace(b"\r\n", b"\n")
    return files


def _sentencepiece_models(processor: Any) -> dict[str, bytes]:
    """Return the SentencePiece files in the folder that a tokenizer was loaded from, by name.

    transformers does not save them again, but llama.cpp needs them to convert models such as Gemma 2.
    """
    source = getattr(processor, "name_or_path", "")
    paths = [Path(source, name) for name in VOCABULARIES if source and name.endswith(".model")]
    return {path.name: path.read_bytes() for path in paths if path.is_file() and _is_sentencepiece(path)}


def _is_sentencepiece(path: Path) -> bool:
    """The file will be published, and a stranger's folder could link to any private file under such a name."""
    try:
        return bool(sentencepiece.SentencePieceProcessor(model_proto=path.read_bytes()).vocab_size())
    except RuntimeError:
        return False


def _parts(processor: Any) -> list[Any]:
    """Return the parts of a processor to save one by one.

    Saved as a whole, Whisper's processor would nest its settings in a file that an export does not keep.
    """
    if hasattr(processor, "feature_extractor"):
        return [processor.feature_extractor, processor.tokenizer]
    return [processor]


def write(files: Mapping[str, bytes], folder: Path, *, is_own: bool) -> None:
    """Write a job's tokenizer and settings `files` into an export's `folder`, and log what is left out as unsafe.

    config.json is not written. Unless this machine planned the job (`is_own`), the files are untrusted and get parsed,
    so the call belongs in a sandbox.
    """
    if "tokenizer.json" in files and not is_own:
        tokenizers.Tokenizer.from_buffer(files["tokenizer.json"])  # it fails if a path stands for the vocabulary
    for name, data in files.items():
        if name in VOCABULARIES:
            (folder / name).write_bytes(data)
        elif name in SETTINGS:
            settings = json.loads(data)
            if not is_own:
                _set_template_aside(settings.pop("chat_template", None), folder)
                settings = _harmless(name, settings)
            elif isinstance(settings.get("chat_template"), str):  # several named templates stay among the settings
                (folder / TEMPLATE_FILE).write_bytes(settings.pop("chat_template").encode())
            (folder / name).write_text(json.dumps(settings, indent=2), encoding="utf-8", newline="\n")
        elif name != "config.json":
            _log.warning("the export leaves out the sponsor's file %r", name[:100])


def _harmless(file: str, settings: dict[str, Any]) -> dict[str, Any]:
    """Return the settings of an untrusted `file` that can name no code and no path."""

    def is_harmless(name: str, value: object) -> bool:
        if _NEVER_KEPT.fullmatch(name):
            return value is None
        return bool(_TEXT_SETTING.fullmatch(name)) or not _has_text(value)

    kept = {name: value for name, value in settings.items() if is_harmless(name, value)}
    if len(kept) < len(settings):
        _log.warning("the export leaves out of %s: %r", file, abbreviate(sorted(settings.keys() - kept.keys())))
    return kept


def _has_text(value: object) -> bool:
    if isinstance(value, dict):
        return any(map(_has_text, value.values()))
    if isinstance(value, list):
        return any(map(_has_text, value))
    return isinstance(value, str)


def _set_template_aside(template: Any, folder: Path) -> None:
    """Save a stranger's chat template where no library reads it. It is a program, which may never end."""
    if isinstance(template, list):  # several named ones, of which transformers chooses between these two
        named = {each["name"]: each["template"] for each in template}
        template = named.get("default")
        if "tool_use" in named:
            (folder / ORIGINAL_TOOLS_FILE).write_text(named["tool_use"], encoding="utf-8", newline="\n")
    if not template:
        return
    # Without any template, a later job or evaluation would silently format conversations in another way.
    refusal = "{{ raise_exception(" + repr(_UNTRUSTED_TEMPLATE) + ") }}"
    (folder / TEMPLATE_FILE).write_text(refusal, encoding="utf-8", newline="\n")
    (folder / ORIGINAL_TEMPLATE_FILE).write_text(template, encoding="utf-8", newline="\n")
    _log.warning(_UNTRUSTED_TEMPLATE)

"""Download the files of a dataset on the Hugging Face Hub, which are then read like those of any folder.

Only files of the repository itself are fetched, and none is run. The `datasets` library would also open any path or URL
that a repository names, whose contents a job would then publish.
"""

import re
import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path, PurePosixPath
from typing import Any

from hydra_node.datasets.columns import abbreviate
from hydra_node.datasets.errors import InvalidDataError, MissingSplitError
from hydra_node.datasets.readers import Report
from hydra_node.events import with_progress
from hydra_node.system import file_names
from hydra_node.system.hub_timeouts import limit_hub_timeouts

_NAME = re.compile(r"(\w[\w.-]*)/[\w.-]+(:[\w.-]+)?")
_DOWNLOADS = 8


def is_dataset_name(name: str) -> bool:
    """Return whether a name that is no file has the form OWNER/NAME[:CONFIG], and is no mistake in a local path."""
    match = _NAME.fullmatch(name)
    return bool(match and not Path(match[1]).exists())


def download(name: str, split: str, folder: Path, report: Report) -> tuple[Path, str]:
    """Copy the dataset `name`, which is OWNER/NAME[:CONFIG], from the Hub or its local cache into the new `folder`.

    Returns:
        The folder or its only file, and the split that remains to be chosen there by the files' names. If the dataset's
        card says which files belong to the `split`, only those are copied, and "all" remains.

    Raises:
        InvalidDataError: The Hub lacks the dataset, its config or its split, or cannot be reached.
    """
    import huggingface_hub

    limit_hub_timeouts()
    repository, _, config = name.partition(":")

    def copy(file: str) -> Path:
        parts = PurePosixPath(file).parts
        if parts[0] == "/" or ".." in parts:
            raise ValueError(f"it has a file named {file!r}")
        target = folder.joinpath(*map(file_names.escape, parts))
        target.parent.mkdir(parents=True, exist_ok=True)
        cached = huggingface_hub.hf_hub_download(repository, file, repo_type="dataset", revision=info.sha)
        return Path(shutil.copyfile(cached, target))

    try:
        info = huggingface_hub.dataset_info(repository)
        files = [each.rfilename for each in info.siblings if each.rfilename not in ("README.md", ".gitattributes")]
        if chosen := _choose_config(name, config, (info.card_data or {}).get("configs") or []):
            patterns = _patterns_by_split(chosen)
            splits = [*patterns]
            if "data_files" in chosen:
                splits = choose_splits(name, split, splits, report)
                split = "all"
            files = _matching(files, [pattern for each in splits for pattern in patterns[each]])
        if not files:
            raise ValueError("its repository holds no data files")
        report(f"downloading {name} from the Hugging Face Hub, revision {info.sha[:8]}")
        with ThreadPoolExecutor(_DOWNLOADS) as threads:
            copies = list(with_progress(threads.map(copy, files), len(files), f"downloading {name}", "files"))
    except InvalidDataError:
        raise
    except Exception as error:  # the library passes on the errors of its HTTP client, and a card can hold anything
        reason = " ".join(str(error).split())
        raise InvalidDataError(
            f"{name} is no local path, and loading it from the Hugging Face Hub failed ({reason})",
            expected="a path, OWNER/NAME or OWNER/NAME:CONFIG",
        ) from error
    return copies[0] if len(copies) == 1 else folder, split


def choose_splits(name: str, split: str, available: list[str], report: Report) -> list[str]:
    """Return which of a source's named splits to read for the option `split`. Raises MissingSplitError."""
    if split == "all" or (not split and len(available) == 1):
        return available
    wanted = split or "train"
    if wanted not in available:
        choices = " or ".join(filter(None, [*available, "all"]))
        raise MissingSplitError(f"{name} has no split {wanted!r}", remedy=f"pass --split {choices}")
    report(f"reading split {wanted!r} of {name} (available: {', '.join(available)})")
    return [wanted]


def _choose_config(name: str, config: str, configs: list[dict[str, Any]]) -> dict[str, Any] | None:
    """Return the entry of a card's `configs` that is named, or else its default, or None if the card has none."""
    by_name = {each["config_name"]: each for each in configs}
    if not config:
        if len(configs) <= 1:
            return next(iter(configs), None)
        config = next((found for found, each in by_name.items() if each.get("default")), "default")
    if config not in by_name:
        expected = f"OWNER/NAME:CONFIG with one of {abbreviate([*by_name], 30)}" if configs else "OWNER/NAME alone"
        raise InvalidDataError(f"{name} has no config {config!r}", expected=expected)
    return by_name[config]


def _patterns_by_split(config: dict[str, Any]) -> dict[str, list[str]]:
    """Return the glob patterns of each split. See huggingface.co/docs/hub/datasets-manual-configuration."""

    def as_list(value: Any) -> list[Any]:
        return value if isinstance(value, list) else [value]

    patterns: dict[str, list[str]] = {}
    for entry in as_list(config.get("data_files", "**")):
        split, paths = (entry["split"], entry["path"]) if isinstance(entry, dict) else ("train", entry)
        directory = PurePosixPath(config.get("data_dir", ""))
        patterns.setdefault(str(split), []).extend(str(directory / each) for each in as_list(paths))
    return patterns


def _matching(files: list[str], patterns: list[str]) -> list[str]:
    from fsspec.utils import glob_translate  # the dialect of the Hub

    expressions = [re.compile(glob_translate(each)) for each in patterns]
    return [file for file in files if any(each.match(file) for each in expressions)]

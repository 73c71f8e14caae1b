"""Turn the records of survey and annotation tools into plain rows, with one value or list of classes in a cell."""

import json
import re
from collections.abc import Collection
from contextlib import suppress
from typing import Any

from hydra_node.datasets.readers import row_flags

Record = dict[str, Any]

_CANCELED = re.compile(r"was_cancell?ed|skipped")
_WRITTEN_ANNOTATION = re.compile(r'\[?\s*\{\s*"(choices|taxonomy|rating|number)"')


def is_further_header(record: Record) -> bool:
    """Return whether a record is one of the rows in which Qualtrics describes its columns again."""
    first = next(iter(record.values()), None)
    if not isinstance(first, str):
        return False
    has_titles = str(record.get("StartDate")) == "Start Date" or str(record.get("ResponseId")) == "Response ID"
    return has_titles or first.startswith('{"ImportId"')


def flatten(record: Record, label_names: Collection[str]) -> Record:
    """Unwrap Label Studio's and Prodigy's annotations, flags within `metadata`, and a Hugging Face `Translation`.

    Args:
        record: A row as its file has it.
        label_names: The lowercase names of the columns that may hold labels.

    Raises:
        ValueError: The annotations disagree, or are of an unsupported kind.
    """
    match record:
        case {"translation": dict(languages), **others}:
            record = others | {f"translation.{language}": text for language, text in languages.items()}
        case {"data": dict(data), "annotations": list(annotations)}:
            record = data | _agreed_labels(annotations)
        case {"accept": list(chosen), **others} if "answer" in others and "label" not in others:
            record = others | {"label": _one_or_several(chosen)}
    for parent in ("meta", "metadata"):
        if isinstance(record.get(parent), dict):
            nested = row_flags.single_values(record[parent])
            record = record | {f"{parent}.{name}": value for name, value in nested if row_flags.is_flag(name)}
    is_from_label_studio = "annotation_id" in record or "lead_time" in record
    # Elsewhere such JSON may be a response that the model is to write.
    wrapped = [name for name in record if is_from_label_studio or name.lower() in label_names]
    return record | {name: _unwrap(record[name]) for name in wrapped}


def _agreed_labels(annotations: list[Any]) -> Record:
    """Return the labels of a task in Label Studio's full JSON. A canceled annotation gives none."""
    labels: Record = {}
    for annotation in annotations:
        if not isinstance(annotation, dict) or not isinstance(annotation.get("result"), list):
            raise ValueError("an annotation has no list of results")
        if any(value for name, value in annotation.items() if _CANCELED.fullmatch(name)):
            continue
        for result in annotation["result"]:
            match result:
                case {"from_name": str(name), "value": dict(value)} if _unwrap(value) is not value:
                    if labels.setdefault(name, _unwrap(value)) != _unwrap(value):
                        raise ValueError(f"the annotations disagree on {name[:60]!r}; keep one of them")
                case _:
                    raise ValueError("only choices, taxonomies, ratings and numbers can be read, not spans or boxes")
    return labels


def _unwrap(cell: Any) -> Any:
    """Return the classes or the number in one of Label Studio's values, and any other cell as it is."""
    value = cell
    if isinstance(cell, str):
        if not _WRITTEN_ANNOTATION.match(cell):
            return cell
        with suppress(ValueError, RecursionError):  # a text that only begins like JSON
            value = json.loads(cell)
    if isinstance(value, list) and len(value) == 1:
        [value] = value
    if not isinstance(value, dict) or len(value) != 1:
        return cell
    match value:
        case {"choices": list(chosen)}:
            return _one_or_several(chosen)
        case {"taxonomy": list(paths)} if all(isinstance(path, list) for path in paths):
            return _one_or_several([">".join(map(str, path)) for path in paths])
        case {"rating": number} | {"number": number}:
            return number
    return cell


def _one_or_several(classes: list[Any]) -> Any:
    if not classes:
        return ""
    return classes[0] if len(classes) == 1 else sorted(classes, key=str)

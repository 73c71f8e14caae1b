"""Turn the files and datasets that a job's request names into one dataset, and choose the default model for it."""

from collections.abc import Mapping, Sequence
from pathlib import Path

from hydra_node.datasets import audio, combining, importing, sharded
from hydra_node.datasets.columns import Column, with_role
from hydra_node.datasets.readers import ReadOptions, Report
from hydra_node.errors import InvalidOptionError
from hydra_node.events import Listener, Notice
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.models.exported.baseline_model import BASELINE_FILE
from hydra_node.models.exported.small_model import DESCRIPTION_FILE
from hydra_node.models.recipe import (
    AUTO_MODEL,
    CHAT_MODEL,
    MODEL_KEYWORDS,
    PHOTO_MODEL,
    SPEECH_MODEL,
    TEXT_MODEL,
    SmallModel,
)


def gather(
    ipfs: IpfsClient,
    sources: Mapping[str, str],
    options: ReadOptions,
    *,
    license_name: str,
    report: Report,
    model: str | Path | None = None,
) -> Cid:
    """Import the files among the sources, and combine all of them. Blocking; raises InvalidDataError.

    Args:
        ipfs: Receives the datasets.
        sources: What `data_sources.resolve` has returned for each name.
        options: How to read files.
        license_name: The license of the files.
        report: Receives what was read, matched and left out.
        model: The job's model. An export that cannot be trained further is refused before any data is read.
    """
    if model:
        _reject_final_export(model)
    # Datasets come first, because their columns are settled, whereas a file can be read to fit them.
    cids = {name: importing.dataset_cid(source) for name, source in sources.items()}
    parts = {name: sharded.open_dataset(ipfs, cid) for name, cid in cids.items() if cid}
    for name in [each for each in sources if each not in parts]:
        like = next((first.used_columns() for first in parts.values()), ())
        _check_drop(options, like)
        cid = importing.create(ipfs, sources[name], options, license_name=license_name, report=report, like=like)
        parts[name] = sharded.open_dataset(ipfs, cid)
    if len(parts) == 1:
        [only] = parts.values()
        return only.cid
    unread = (column.name for part in parts.values() for column in with_role(part.columns, "unused"))
    has_recordings = any(column.kind == "audio" for part in parts.values() for column in part.columns)
    keep = audio.speaker_columns(unread if has_recordings else ())
    return combining.combine(ipfs, parts, report, keep=keep)


def choose_model(ipfs: IpfsClient, dataset: Cid, requested: str, report: Report) -> str:
    """Return the name of the model to train: the `requested` one or, for "auto", the default for the dataset."""
    if requested != AUTO_MODEL:
        return requested
    model = default_model(sharded.open_dataset(ipfs, dataset).used_columns())
    language = ", which knows mainly English" if model in (TEXT_MODEL, CHAT_MODEL) else ""
    report(f"the default model for this data is {model}{language}; --model chooses another")
    return model


def default_model(columns: Sequence[Column]) -> str:
    """Return a model that reads these columns, and is small enough to train on a CPU."""
    kinds = {column.kind for column in columns}
    if "audio" in kinds:
        return SPEECH_MODEL
    if "image" in kinds:
        return PHOTO_MODEL
    if kinds.isdisjoint({"text", "messages", "tokens"}):
        return SmallModel.MLP.value
    return TEXT_MODEL if with_role(columns, "label") else CHAT_MODEL


def warn_of_recordings(ipfs: IpfsClient, dataset: Cid, report: Listener, *, is_hosted: bool) -> None:
    """If a dataset has recordings, warn the sponsor that a paid job discloses them, and the names of their speakers."""
    columns = sharded.open_dataset(ipfs, dataset).declared_columns
    seen = "known to its trainers" if is_hosted else "public"
    if any(column.kind == "audio" for column in columns):
        report(Notice(f"warning: this job makes its recordings {seen}: {audio.VOICE_WARNING}"))
        for name in audio.speaker_columns(column.name for column in columns):
            report(Notice(f"warning: the speakers in column {name!r} become {seen} too; use numbers for their names"))


def _reject_final_export(model: str | Path) -> None:
    """Raise InvalidOptionError if `--model` names the export of a scikit-learn baseline, an `mlp` or a `cnn`."""
    folder = Path(model).expanduser()
    is_small_model = (folder / BASELINE_FILE).is_file() or (folder / DESCRIPTION_FILE).is_file()
    is_transformer = (folder / "config.json").is_file()
    if is_small_model and not is_transformer and str(model) not in MODEL_KEYWORDS:
        raise InvalidOptionError(
            f"{model} holds a small model, which is quickly fitted anew and cannot be trained further",
            remedy="omit --model, and pass the old data together with the new",
        )


def _check_drop(options: ReadOptions, like: tuple[Column, ...]) -> None:
    """Raise InvalidOptionError if `--drop` names a column that an earlier source has settled."""
    for column in like:
        if column.name in options.drop:
            raise InvalidOptionError(
                f"--drop cannot remove {column.name!r} from a campaign's data or a dataset",
                remedy="first make a copy without it: hydra-node dataset create SOURCE --drop COLUMN",
            )

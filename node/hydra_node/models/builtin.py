"""Two small classifiers that train from scratch, an MLP for tables and a CNN for images, and inference with them."""

import math
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from hydra_node.compute.data.feeds import Feed
from hydra_node.compute.engine import serialization
from hydra_node.compute.exact.seeding import seeded
from hydra_node.datasets import sharded
from hydra_node.datasets.columns import MAX_ROW_BYTES, Column, with_role
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.features import feature_shape, to_features
from hydra_node.datasets.readers import frames
from hydra_node.datasets.readers.values import converter
from hydra_node.errors import UnsupportedModelError
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.models.balancing import GroupOf, find_groups
from hydra_node.models.draft import Draft, classification_loss, count_trainable
from hydra_node.models.hyperparameters import FROM_SCRATCH, mlp_defaults, schedule, validation_size
from hydra_node.models.options import InvalidRequestError, Note, TrainingOptions, class_names
from hydra_node.models.recipe import RECIPE_KEY, WEIGHTS_FILE, NetworkRecipe, SmallModel, decode_recipe
from hydra_node.models.splitting import EncodedRow, fingerprint, split_rows

MAX_FEATURES = MAX_ROW_BYTES // 8
_READ_VALUES = 1 << 20
_OUTPUT_SCALE = 0.1


def build(network: SmallModel, shape: tuple[int, ...], classes: int) -> nn.Module:
    """Return a new network that maps features (N, *shape) to logits (N, classes). Raises InvalidRequestError."""
    if network is SmallModel.MLP:
        layers = [nn.Flatten(), nn.Linear(math.prod(shape), 64), nn.ReLU(), nn.Linear(64, classes)]
    else:
        layers = _convolutional_layers(shape, classes)
    for layer in layers:
        if isinstance(layer, nn.Linear | nn.Conv2d):
            # torch's default initialization is too small for a stack of ReLUs.
            nn.init.kaiming_uniform_(layer.weight, nonlinearity="relu")
    if network is SmallModel.MLP:
        # Large initial logits are confident guesses, which a short job cannot unlearn. With zeros, the first gradient
        # would not reach the hidden layer, and the plan's comparison with PyTorch would say nothing about it.
        for parameter in layers[-1].parameters():
            parameter.detach().mul_(_OUTPUT_SCALE)
    return nn.Sequential(*layers)


def _convolutional_layers(shape: tuple[int, ...], classes: int) -> list[nn.Module]:
    if len(shape) not in (2, 3) or min(shape[-2:]) < 2:
        raise InvalidRequestError(
            f"a cnn cannot read features of shape {list(shape)}",
            expected="(height, width) or (channels, height, width)",
            remedy="use --model mlp",
        )
    channels = math.prod(shape[:-2])
    height, width = shape[-2:]
    layers: list[nn.Module] = [nn.Flatten(), nn.Unflatten(1, (channels, height, width))]
    for inputs, outputs in ((channels, 16), (16, 16), (16, 24), (24, 24)):
        layers += [nn.Conv2d(inputs, outputs, kernel_size=3, padding=1), nn.ReLU()]
    return [*layers, nn.MaxPool2d(2), nn.Flatten(), nn.Linear(24 * (height // 2) * (width // 2), classes)]


def network_loss(module: nn.Module, batch: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return each sample's loss of predicting `label` from the features `input`."""
    return classification_loss(module(batch["input"]), batch["label"])


def draft(
    ipfs: IpfsClient, network: SmallModel, data: sharded.DatasetReader, options: TrainingOptions, note: Note
) -> Draft:
    """Build a network for a dataset, and store the dataset's rows as normalized features.

    Raises:
        InvalidRequestError: The data or the options do not suit the network, or a feature is not finite.
        InvalidDataError: A value does not fit its column.
    """
    if any((options.task, options.lora, options.head_only, options.max_length, options.image_size)):
        raise InvalidRequestError("--task, --lora, --head-only, --max-length and --image-size need a pretrained model")
    shape = feature_shape(data.used_columns())
    if math.prod(shape) > MAX_FEATURES:
        raise InvalidRequestError(f"a row has {math.prod(shape):,} features", expected=f"at most {MAX_FEATURES:,}")
    for column in with_role(data.columns, "input"):
        if column.kind in ("text", "messages"):
            raise InvalidRequestError(
                f"--model {network.value} cannot learn from the text in column {column.name!r}",
                remedy="use a pretrained text model, or leave the column out with --drop",
            )
    names = class_names(data.columns)
    group_of = find_groups(data, options.balance_by)
    with seeded(options.seed):
        module = build(network, shape, len(names))

    columns = [Column("input", "array", shape=shape, dtype="float32"), Column("label", "category", "label", names)]
    defaults = mlp_defaults(math.prod(shape)) if network is SmallModel.MLP else FROM_SCRATCH
    wanted = partial(validation_size, options, defaults)
    with split_rows(_encode_rows(data, shape, group_of), wanted, options, note) as split:
        dataset = sharded.write(ipfs, columns, split.samples, license_name=data.license_name)
    return Draft(
        module=module,
        loss=network_loss,
        dataset=dataset,
        feeds=[
            Feed(name="input", dtype="float32", shape=shape),
            Feed(name="label", dtype="int32", minimum=0, maximum=len(names) - 1),
        ],
        schedule=schedule(options, defaults, len(data), split.held_out, count_trainable(module), repeats=split.repeats),
        provenance={"description": network.value, "dataset": str(data.cid)},
        recipe=NetworkRecipe(network, data.used_columns()),
    )


def _encode_rows(data: sharded.DatasetReader, shape: tuple[int, ...], group_of: GroupOf) -> Iterator[EncodedRow]:
    columns = data.used_columns()
    step = max(1, min(4096, _READ_VALUES // math.prod(shape)))
    for start in range(0, len(data), step):
        indices = range(start, min(start + step, len(data)))
        with np.errstate(over="ignore", invalid="ignore"):
            features, labels = to_features(columns, data.take(indices))
        for index, values, label in zip(indices, features, labels, strict=True):
            if not np.isfinite(values).all():
                raise InvalidRequestError(
                    f"row {index + 1:,}: a feature is NaN or infinite", remedy="correct or remove the row"
                )
            yield EncodedRow([{"input": values, "label": int(label)}], [fingerprint(values)], group_of(index))


def load_exported(path: str | Path) -> nn.Module:
    """Load an exported `mlp` or `cnn`. A transformers model loads with `from_pretrained` instead.

    Args:
        path: Folder or .safetensors file written by `hydra-node job export`.

    Returns:
        A CPU module in eval mode that maps normalized features of shape (N, ...) to logits of shape (N, classes).

    Raises:
        InvalidTensorsError: The file is not valid safetensors.
        UnsupportedModelError: The file holds another kind of model, or its tensors do not match its description.
    """
    return _load(Path(path))[0]


def classify(path: str | Path, rows: Sequence[Mapping[str, Any]] | frames.InMemoryData) -> list[str]:
    """Predict class names with an exported `mlp` or `cnn`, encoding the inputs as in training.

    Args:
        path: Folder or .safetensors file written by `hydra-node job export`.
        rows: At least one row with a value for each input column, as in the source data. None is a missing value, and
            an image is the bytes of its file. It may also be a DataFrame or a `datasets.Dataset`.

    Returns:
        The most likely class of each row.

    Raises:
        InvalidDataError: A column is absent or a value does not fit it.
    """
    if frames.is_in_memory(rows):
        frame = frames.to_frame(rows)
        rows = [row for table in frame.splits.values() for _, row in frames.read_split(table, frame.name)]
    if not isinstance(rows, Sequence) or not rows or not isinstance(rows[0], Mapping):
        raise InvalidDataError("no rows to classify", expected="a list of dicts, a DataFrame or a datasets.Dataset")
    module, recipe = _load(Path(path))
    inputs = with_role(recipe.columns, "input")
    converted: list[dict[str, Any]] = [{} for _ in rows]
    for column in inputs:
        convert = converter(column)
        for index, row in enumerate(rows):
            try:
                converted[index][column.name] = convert(row[column.name])
            except (KeyError, ValueError, TypeError) as error:
                reason = "absent" if isinstance(error, KeyError) else error
                raise InvalidDataError(f"row {index + 1}, column {column.name!r}: {reason}") from error
    features, _ = to_features(inputs, converted)
    with torch.no_grad():
        logits = module(torch.from_numpy(features))
    names = class_names(recipe.columns)
    return [names[index] for index in logits.argmax(dim=1)]


def _load(path: Path) -> tuple[nn.Module, NetworkRecipe]:
    if path.is_dir():
        path /= WEIGHTS_FILE
    tensors, metadata = serialization.load(path.read_bytes())
    recipe = decode_recipe(metadata[RECIPE_KEY].encode()) if RECIPE_KEY in metadata else None
    if not isinstance(recipe, NetworkRecipe):
        raise UnsupportedModelError(
            f"{path} is not an exported mlp or cnn", remedy="load it with from_pretrained or load_state_dict"
        )
    # The recipe's sizes are untrusted, so nothing is allocated for them: the module takes over the file's tensors.
    with torch.device("meta"):
        module = build(recipe.network, feature_shape(recipe.columns), len(class_names(recipe.columns)))
    try:
        module.load_state_dict({name: torch.from_numpy(each) for name, each in tensors.items()}, assign=True)
    except RuntimeError as error:
        raise UnsupportedModelError(f"the tensors in {path} do not match its {recipe.network}") from error
    return module.eval(), recipe

"""Prepare a job that trains the sponsor's own torch module, with the sponsor's loss, on arrays or a torch dataset."""

import copy
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from hydra_node.compute.data.feeds import MAX_INT32, MIN_INT32, Feed
from hydra_node.compute.exact.preservation import preserve_module
from hydra_node.compute.exact.tracing import Loss
from hydra_node.compute.fidelity.layer_checks import refuse_gradient_hooks
from hydra_node.datasets.columns import Row
from hydra_node.datasets.lineage import DataTerms
from hydra_node.datasets.splitting import array_key, split_by_keys
from hydra_node.ipfs.blocks import Blocks
from hydra_node.models.draft import Draft, count_trainable, store_samples
from hydra_node.models.hyperparameters import FROM_SCRATCH, schedule
from hydra_node.models.input_fields import find_input_fields
from hydra_node.models.options import InvalidRequestError, TrainingOptions
from hydra_node.models.recipe import ModuleRecipe
from hydra_node.models.sample_order import open_spool

Data = Mapping[str, Any] | torch.utils.data.Dataset[Any]
"""Arrays of equal length by name, or a map-style dataset whose items are mappings or tuples of arrays."""

Sample = dict[str, NDArray[Any]]
"""The arrays of one sample, by the name of their field."""


def draft(
    ipfs: Blocks,
    module: nn.Module,
    loss: Loss,
    data: Data,
    options: TrainingOptions,
    *,
    padding: Mapping[str, int],
    license_name: str,
) -> Draft:
    """Validate and store a sponsor's own samples, and return the draft of a job that trains a copy of `module` on them.

    Args:
        ipfs: The node that stores the samples.
        module: The model with its initial weights. It is not modified.
        loss: Receives the module and a batch, and returns one loss for each sample.
        data: The samples.
        options: The sponsor's choices.
        padding: For each field whose length varies, the integer with which it is padded.
        license_name: The license of the data.

    Raises:
        InvalidRequestError: A sample is invalid, or the loss fails on it or does not return one value per sample.
    """
    if isinstance(data, Mapping):
        # Indexing a pandas column looks up a label, which would pair a shuffled table's rows with the wrong targets.
        data = {name: values.to_numpy() if hasattr(values, "iloc") else values for name, values in data.items()}
    count = _count_samples(data)
    first = _read_sample(data, 0)
    unknown = sorted(padding.keys() - first.keys())
    if unknown:
        raise InvalidRequestError(f"padding names the field {unknown[0]!r}", expected=f"one of {list(first)}")
    feeds = [_feed(name, value, padding.get(name)) for name, value in first.items()]
    is_tuple = not isinstance(data, Mapping) and not isinstance(data[0], Mapping)
    refuse_gradient_hooks(module)
    module = copy.deepcopy(module).to("cpu", torch.float32)

    def stored_loss(model: nn.Module, batch: Mapping[str, Tensor]) -> Tensor | Mapping[str, Tensor]:
        """Call the sponsor's loss with the tuples and booleans of its samples. Stored samples have neither."""
        tensors = {name: batch[name] != 0 if value.dtype == np.bool_ else batch[name] for name, value in first.items()}
        return loss(model, tuple(tensors.values()) if is_tuple else tensors)

    inputs = _input_positions(module, stored_loss, feeds, first, is_tuple=is_tuple)
    samples = _checked_samples(module, stored_loss, feeds, (_read_sample(data, index) for index in range(count)))
    with open_spool() as spool:
        keys = np.zeros(count, np.uint64)
        for index, sample in enumerate(samples):
            spool.add(index, [sample])
            keys[index] = array_key(*sample.values(), inputs=inputs)
        split = split_by_keys(keys, options.validation_split)
        ordered = spool.arrange(split.validation, options.seed)
        dataset, lengths = store_samples(ipfs, feeds, ordered.samples, license_name)
    return Draft(
        module=module,
        loss=stored_loss,
        dataset=dataset,
        feeds=feeds,
        defaults=FROM_SCRATCH,
        schedule=schedule(options, FROM_SCRATCH, count, ordered.held_out, max(1, count_trainable(module))),
        provenance={"description": type(module).__name__, "data_terms": [DataTerms(license_name)]},
        recipe=ModuleRecipe(tuple(module.state_dict())),
        lengths=lengths,
        split=split,
    )


def _input_positions(
    module: nn.Module, loss: Loss, feeds: list[Feed], sample: Sample, *, is_tuple: bool
) -> Sequence[int]:
    """Return the `inputs` for `array_key`: the positions of the fields that decide whether a sample is held out."""
    row = {feed.name: _convert(feed, sample[feed.name], 0) for feed in feeds}
    length = max((len(row[feed.name]) for feed in feeds if feed.is_sequence), default=0)
    found = find_input_fields(module, loss, _two_copies(feeds, row, length))
    # A tuple ends with its label by convention, but the order of a mapping says nothing.
    return found if found or is_tuple else range(len(feeds))


def _checked_samples(module: nn.Module, loss: Loss, feeds: list[Feed], samples: Iterator[Sample]) -> Iterator[Row]:
    """Convert the samples, and then try the loss on the last one and on those with a field's extreme integers.

    A graph defines a result for an index that is out of range, so only torch itself can object to one.
    """
    extremes: dict[tuple[str, str], tuple[int, int, Row]] = {}
    longest = 0
    for index, sample in enumerate(samples):
        if sample.keys() != {feed.name for feed in feeds}:
            raise InvalidRequestError(f"sample {index} has the fields {list(sample)}", expected="those of sample 0")
        row = {feed.name: _convert(feed, sample[feed.name], index) for feed in feeds}
        longest = max([longest, *(len(row[feed.name]) for feed in feeds if feed.is_sequence)])
        for name in (feed.name for feed in feeds if feed.dtype == "int32"):
            for side, size in (("high", int(row[name].max())), ("low", -int(row[name].min()))):
                if (name, side) not in extremes or size > extremes[name, side][0]:
                    extremes[name, side] = (size, index, row)
        yield row
    _try_loss(module, loss, _two_copies(feeds, row, longest), index)
    for _, index, row in extremes.values():
        _try_loss(module, loss, _two_copies(feeds, row, longest), index)


def _count_samples(data: Any) -> int:
    if isinstance(data, Mapping):
        counts = {name: len(values) for name, values in data.items()}
        if len(set(counts.values())) != 1:
            raise InvalidRequestError(f"the arrays have the lengths {counts}", expected="one row per sample in each")
        count = next(iter(counts.values()))
    elif hasattr(data, "iloc"):
        raise InvalidRequestError("the data is a pandas table", remedy="pass a dict of its columns, or of arrays")
    elif hasattr(data, "__len__") and hasattr(data, "__getitem__"):
        count = len(data)
    else:
        raise InvalidRequestError(
            f"the data is a {type(data).__name__}", expected="a mapping of arrays, or a dataset with a length"
        )
    if not count:
        raise InvalidRequestError("the data has no samples")
    return count


def _read_sample(data: Data, index: int) -> Sample:
    if isinstance(data, Mapping):
        return {name: _to_array(values[index]) for name, values in data.items()}
    item = data[index]
    if isinstance(item, tuple | list):
        item = {str(position): value for position, value in enumerate(item)}
    if not isinstance(item, Mapping):
        raise InvalidRequestError(f"sample {index} is a {type(item).__name__}", expected="a mapping or a tuple")
    return {name: _to_array(value) for name, value in item.items()}


def _to_array(value: Any) -> NDArray[Any]:
    if isinstance(value, Tensor) and value.is_floating_point():
        value = value.float()  # numpy has no bfloat16
    if isinstance(value, Tensor):
        return value.numpy(force=True)
    return np.asarray(value)


def _feed(name: str, value: NDArray[Any], padding: int | None) -> Feed:
    is_integer = value.dtype.kind in "biu"
    if value.dtype.kind not in "biuf" or value.ndim > 4 or not value.size:
        raise InvalidRequestError(
            f"the field {name!r} holds {value.dtype}{list(value.shape)}",
            expected="numbers, in at most four dimensions",
            remedy="tokenize texts and decode images first",
        )
    if padding is None:
        return Feed(name=name, dtype="int32" if is_integer else "float32", shape=value.shape)
    if not is_integer or value.ndim != 1:
        raise InvalidRequestError(f"the field {name!r} cannot be padded", expected="a sequence of integers")
    return Feed(name=name, dtype="int32", padding=int(padding))


def _convert(feed: Feed, value: NDArray[Any], index: int) -> NDArray[Any]:
    """Return a value in the type of its feed, if that loses nothing but a float's precision."""
    where = f"sample {index}, field {feed.name!r}"
    if feed.is_sequence and (value.ndim != 1 or not value.size):
        raise InvalidRequestError(f"{where} has the shape {list(value.shape)}", expected="a nonempty sequence")
    if not feed.is_sequence and value.shape != feed.shape:
        raise InvalidRequestError(
            f"{where} has the shape {list(value.shape)}",
            expected=f"{list(feed.shape)}, like sample 0",
            remedy=f"for sequences of integers, pass padding={{{feed.name!r}: VALUE}}",
        )
    if feed.dtype == "float32":
        if value.dtype.kind not in "biuf" or not (np.abs(value) <= np.finfo(np.float32).max).all():
            raise InvalidRequestError(f"{where} is NaN, infinite or not a number", remedy="correct or remove it")
    elif value.dtype.kind not in "biu" or not MIN_INT32 <= int(value.min()) <= int(value.max()) <= MAX_INT32:
        raise InvalidRequestError(f"{where} does not hold 32-bit integers, unlike sample 0")
    return value.astype(feed.dtype)


def _two_copies(feeds: list[Feed], row: Row, length: int) -> dict[str, Tensor]:
    """Return a batch of two copies of `row`, with its sequences padded to `length`, on which to try the loss."""
    batch = {}
    for feed in feeds:
        copies = [row[feed.name]] * 2
        values = torch.from_numpy(feed.pad(copies, length) if feed.is_sequence else np.stack(copies))
        batch[feed.name] = values.long() if feed.dtype == "int32" else values
    return batch


def _reads_outside_weights(losses: Tensor, module: nn.Module) -> bool:
    """Return whether the gradient of `losses` would reach a tensor that is no parameter of `module`.

    Freezing the module and looking at `requires_grad` would not do: peft's `disable_adapter` unfreezes it on exit.
    """
    own = set(map(id, module.parameters()))
    pending: list[Any] = [losses.grad_fn]
    seen = set()
    while pending:
        node = pending.pop()
        if node is None or node in seen:
            continue
        seen.add(node)
        if hasattr(node, "variable") and id(node.variable) not in own:
            return True
        pending += [earlier for earlier, _ in node.next_functions]
    return False


def _try_loss(module: nn.Module, loss: Loss, batch: dict[str, Tensor], index: int) -> None:
    try:
        with torch.enable_grad(), preserve_module(module):
            module.eval().requires_grad_(False)  # so that no activations are kept
            result = loss(module, batch)
    except (LookupError, RuntimeError) as error:
        raise InvalidRequestError(
            f"the loss fails on sample {index}: {error}",
            expected="a loss that accepts every sample, also in eval mode, in which held-out samples are scored",
        ) from error
    losses = result.get("loss") if isinstance(result, Mapping) else result
    if not isinstance(losses, Tensor) or losses.shape != (2,):
        raise InvalidRequestError(
            f"for a batch of 2 samples, the loss returns {getattr(losses, 'shape', type(losses).__name__)}",
            expected="one loss for each sample",
            remedy='use reduction="none", and sum or average over all dimensions but the first',
        )
    if _reads_outside_weights(losses, module):
        raise InvalidRequestError(
            "the loss reads a tensor that requires grad from outside its module, and that tensor would not train",
            remedy="reach all weights through the loss's first argument, which is a copy of your module, "
            "and call .requires_grad_(False) on those that should stay fixed",
        )

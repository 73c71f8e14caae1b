"""Rehearse the export of everything but the weights, so that nobody pays to train a model that would not load."""

import copy
from collections import Counter
from collections.abc import Mapping
from typing import Any

import numpy as np
import transformers

from hydra_node.compute import pretrained
from hydra_node.compute.data.sampler import Indices
from hydra_node.datasets.columns import Row
from hydra_node.datasets.sharded import DatasetReader
from hydra_node.errors import UnsupportedModelError
from hydra_node.models.huggingface import processor_files
from hydra_node.models.huggingface.tasks.preprocessor import Preprocessor
from hydra_node.models.huggingface.tasks.text import load_tokenizer
from hydra_node.models.options import ANOTHER_MODEL
from hydra_node.system import filesystem

_CHECKED_ROWS = 8


def check_export(files: Mapping[str, bytes], preprocessor: Preprocessor, data: DatasetReader, rows: Indices) -> None:
    """Check that a job's config and tokenizer or processor can be saved and loaded again, and then encode rows alike.

    Args:
        files: The result of `processor_files.collect`.
        preprocessor: The preprocessor that has encoded the job's rows.
        data: The source dataset.
        rows: The indices of the rows that were encoded. The first few are checked.

    Raises:
        UnsupportedModelError: The export would not load, or would read a row differently.
    """
    action = "load the config, tokenizer or image processor that this job would export"
    with filesystem.scratch_folder("hydra-") as folder, pretrained.translate_library_errors(action, ANOTHER_MODEL):
        pretrained.parse_config(files["config.json"]).save_pretrained(folder)
        processor_files.write(files, folder, is_own=True)
        transformers.AutoConfig.from_pretrained(folder, trust_remote_code=False)
        if "generation_config.json" in files:
            transformers.GenerationConfig.from_pretrained(folder)
        if {"tokenizer_config.json", "preprocessor_config.json"} <= files.keys():
            reloaded = transformers.AutoProcessor.from_pretrained(folder, trust_remote_code=False)
        elif "tokenizer_config.json" in files:
            reloaded = load_tokenizer(folder)
        else:
            reloaded = transformers.AutoImageProcessor.from_pretrained(folder, trust_remote_code=False, backend="pil")
        for index, row in zip(rows, data.read(rows[:_CHECKED_ROWS]), strict=False):
            if index in preprocessor.left_out:
                continue
            if _encode(preprocessor, reloaded, row) != _encode(preprocessor, preprocessor.processor, row):
                raise UnsupportedModelError(
                    f"the exported model would read row {index + 1:,} differently than the job",
                    expected="a tokenizer and chat template that give the same tokens after they are saved and loaded",
                    remedy=ANOTHER_MODEL,
                )


def _encode(preprocessor: Preprocessor, processor: Any, row: Row) -> list[bytes]:
    """Return the fields of the samples that `processor` makes of a row, without counting the row again."""
    trial = copy.copy(preprocessor)
    trial.processor = processor
    trial.changes = Counter()
    return [np.asarray(value).tobytes() for sample in trial.encode(row) for value in sample.values()]

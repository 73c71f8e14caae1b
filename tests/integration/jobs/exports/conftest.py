"""A sponsor's steps from rows to an export, without a chain."""

import json
import tempfile
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np
import pytest

from harness.planning import store_program
from harness.single_process import train_single
from hydra_node.compute.inputs import open_program, open_samples
from hydra_node.datasets import importing, sharded
from hydra_node.datasets.readers import ReadOptions
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.models import saving
from hydra_node.models.compiler import draft_model
from hydra_node.models.options import TrainingOptions


@dataclass
class Workshop:
    ipfs: IpfsClient
    root: Path
    notes: list[str] = field(default_factory=list)

    def save(self, *parts) -> Path:
        """Return a new folder with these models and tokenizers."""
        folder = Path(tempfile.mkdtemp(dir=self.root))
        for part in parts:
            part.save_pretrained(folder)
        return folder

    def draft(self, model: Path, rows, **given):
        file, options = self.root / "rows.json", TrainingOptions(**given)
        file.write_text(json.dumps(rows))
        reading = options.for_reading(ReadOptions())
        data = importing.create(self.ipfs, str(file), reading, license_name="none", report=print)
        return draft_model(self.ipfs, str(model), data, options, self.notes.append)

    def samples(self, drafted) -> list[tuple[list, list]]:
        data = sharded.open_dataset(self.ipfs, drafted.dataset)
        return [(list(row["input"]), list(row["label"])) for row in data.take(range(len(data)))]

    def compile(self, drafted):
        return open_program(self.ipfs, store_program(self.ipfs, drafted, TrainingOptions()))

    def train(self, program):
        return train_single(program, *open_samples(self.ipfs, program).split(program.spec)).parameters

    def disturb(self, program, size: float = 0.1):
        """Return parameters in which no adapter is zero."""
        initial = program.read_parameters()
        return initial + np.random.default_rng(0).normal(0, size, initial.shape).astype(np.float32)

    def export(self, program, parameters, *, is_own: bool = True) -> Path:
        folder = self.save()
        saving.save_model(program, parameters, folder, is_own=is_own)
        return folder

    def finish(self, drafted, *, is_own: bool = True) -> Path:
        program = self.compile(drafted)
        return self.export(program, self.train(program), is_own=is_own)


@pytest.fixture
def workshop(ipfs, tmp_path) -> Workshop:
    return Workshop(ipfs, tmp_path)

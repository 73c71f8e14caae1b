"""The files and the sample encoding with which a browser computes a job's gradients (decision 0102).

`static/engine.js` reads both.
"""

import gzip
import hashlib
import json
import shutil
import subprocess
import tempfile
import time
from dataclasses import dataclass, replace
from importlib.metadata import version
from pathlib import Path
from typing import Any

import numpy as np
from filelock import FileLock
from numpy.typing import NDArray

from hydra_node.chain.files import write_private
from hydra_node.errors import UnsupportedModelError
from hydra_node.processes import python_command
from hydra_node.training.config.spec import TrainingSpec, parameter_count
from hydra_node.training.data.samples import Samples, SampleSource
from hydra_node.training.engine.compute import cancellation_check
from hydra_node.training.models.dropout import MissingRngKeysError
from hydra_node.training.tasks.base import Task

MAX_MODEL_BYTES = 1 << 29  # loading takes several copies, and WebAssembly addresses 4 GiB
EXPORT_SECONDS = 1800
_PART_BYTES = 1 << 22  # an interrupted download loses at most one part
_MIN_ACTIVATION_BYTES, _MAX_ACTIVATION_BYTES = 1 << 23, 1 << 25
_MAX_MICRO_BATCH_SIZE = 64
_RUNTIME_MEMORY_BYTES = 128 << 20
_RUNTIME = Path(__file__).parent / "static" / "vendor" / "ort.wasm.gz"
_REMEDY = "train this job without browsers, or choose a built-in model or a pretrained encoder with --head-only"


@dataclass(frozen=True)
class GradientGraph:
    """A job's forward and backward pass, exported for browsers.

    Attributes:
        task: The job's task.
        files: The files that a browser downloads, by a name that contains their SHA-256. Serve them unchanged.
        manifest: The JSON argument of `loadEngine`. It includes `download_bytes`, an estimate of `memory_bytes`, and
            the number of trainable `parameters`.
    """

    task: Task
    files: dict[str, Path]
    manifest: dict[str, Any]

    def encode(self, samples: Samples) -> bytes:
        """Serialize at least one sample, without loss, for `engine.gradient`.

        The format is gzip of: a header's length (uint32), the JSON header, then the values of each input.

        Raises:
            MissingRngKeysError: The model has dropout, and the samples have no keys.
        """
        if samples.keys is None:
            if getattr(self.task.spec.model, "dropout", 0):
                raise MissingRngKeysError("dropout requires RNG keys", expected="samples from Samples.draw")
            samples = replace(samples, keys=np.zeros(len(samples), np.uint64))
        batches = list(map(self.task.pad, self.task.micro_batches(samples, self.manifest["micro_batch_size"])))
        arrays = {
            "features": [each.features for each in batches],
            "labels": [each.labels for each in batches],
            "keys": [np.asarray(each.keys).view(np.int64) for each in batches],
        }
        inputs, body = {}, b""
        for name, parts in arrays.items():
            entries, data = _pack(np.concatenate(parts, axis=None))
            inputs[name] = {"type": parts[0].dtype.name, "shapes": [each.shape for each in parts], "entries": entries}
            body += data
        header = json.dumps({"divisor": len(samples) * self.task.targets_per_sample, "inputs": inputs}).encode()
        return gzip.compress(len(header).to_bytes(4, "little") + header + body, compresslevel=1, mtime=0)


def _pack(values: NDArray[Any]) -> tuple[int, bytes]:
    """Dictionary-encode values that repeat, such as scaled pixels. Return the number of entries (0 if not) and data."""
    table = np.unique(values)
    if len(table) > min(1 << 16, len(values) // 2):
        return 0, values.tobytes()
    codes = table.searchsorted(values)
    # All low bytes and then all high bytes, which compress far better apart.
    planes = [codes, codes >> 8] if len(table) > 256 else [codes]
    return len(table), table.tobytes() + b"".join(plane.astype(np.uint8).tobytes() for plane in planes)


def export_graph(task: Task, samples: SampleSource, folder: Path) -> GradientGraph:
    """Export a job's gradient computation, or reuse an earlier export. Blocks, but honors `cancellation_check`.

    Args:
        task: The job's task.
        samples: The job's dataset. The exported files contain none of it.
        folder: A cache for this job alone. An export replaces the previous one.

    Returns:
        The exported graph.

    Raises:
        UnsupportedModelError: The job uses DiLoCo, or its model is too large or cannot be traced.
    """
    _check_supported(task.spec)
    folder.mkdir(parents=True, exist_ok=True)
    software = [version(name) for name in ("hydra-node", "torch", "transformers", "onnxscript")]
    key = hashlib.sha256(task.spec.digest() + json.dumps(software).encode())
    for source in (_RUNTIME, Path(__file__), Path(__file__).with_name("tracing.py")):
        key.update(source.read_bytes())
    export = folder / f"graph-{key.hexdigest()[:32]}"
    with FileLock(folder / "graph.lock"):
        if not (export / "manifest.json").exists():
            for stale in folder.glob("graph-*"):
                shutil.rmtree(stale, ignore_errors=True)  # the tracer of a killed process may still write to it
            export.mkdir(exist_ok=True)
            with tempfile.TemporaryDirectory(dir=export) as scratch:
                activations = _trace(task, samples, Path(scratch))
                _write_files(task.spec, Path(scratch) / "graph.onnx", activations, export)
        manifest = json.loads((export / "manifest.json").read_bytes())
    files = {part["name"]: export / part["name"] for part in (*manifest["runtime"], *manifest["model"])}
    return GradientGraph(task, files, manifest)


def _check_supported(spec: TrainingSpec) -> None:
    if spec.local:
        raise UnsupportedModelError("browsers compute only jobs without local steps", remedy=_REMEDY)
    if (size := 4 * (parameter_count(spec) + getattr(spec.model, "frozen", 0))) > MAX_MODEL_BYTES:
        raise UnsupportedModelError(
            f"the model has {size:,} bytes", expected=f"at most {MAX_MODEL_BYTES:,} for browsers", remedy=_REMEDY
        )


def _trace(task: Task, samples: SampleSource, scratch: Path) -> int:
    """Write `scratch`/graph.onnx in a subprocess, and return the activation bytes of one sample."""
    (scratch / "spec.json").write_bytes(task.spec.canonical_bytes())
    (scratch / "weights").mkdir()
    for index, (name, file) in enumerate(sorted(task.files.items())):
        if name == "config.json" or name.endswith(".safetensors"):  # other names are untrusted
            target = name if name == "config.json" else f"{index:06}.safetensors"
            (scratch / "weights" / target).write_bytes(file.read_bytes())
    probe = samples.take(np.arange(3) % len(samples))
    np.savez(scratch / "probe.npz", features=probe.features, labels=probe.labels, keys=np.arange(3, dtype=np.uint64))
    command = python_command("-m", "hydra_node.gateway.tracing", str(scratch))
    deadline = time.monotonic() + EXPORT_SECONDS
    with subprocess.Popen(  # noqa: S603  this package's own command, no shell
        command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
    ) as process:
        try:
            output = _wait(process, deadline)
        finally:
            process.kill()
    if process.returncode:
        lines = output.decode(errors="replace").splitlines()
        reason = lines[-1][:300] if lines and process.returncode > 0 else f"exit status {process.returncode}"
        raise UnsupportedModelError(f"cannot export the model for browsers: {reason}", remedy=_REMEDY)
    return int((scratch / "activations.json").read_text())


def _wait(process: subprocess.Popen[bytes], deadline: float) -> bytes:
    while time.monotonic() < deadline:
        cancellation_check.get()()
        try:
            return process.communicate(timeout=0.5)[0]
        except subprocess.TimeoutExpired:
            continue
    raise UnsupportedModelError(f"exporting the model for browsers took over {EXPORT_SECONDS} s", remedy=_REMEDY)


def _write_files(spec: TrainingSpec, graph: Path, activations: int, folder: Path) -> None:
    """Write the runtime and the parts of `graph`, and last the manifest, which marks the export as complete."""

    def store(compressed: bytes) -> dict[str, Any]:
        name = f"{hashlib.sha256(compressed).hexdigest()}.bin"
        write_private(folder / name, compressed)
        return {"name": name, "bytes": len(compressed)}

    runtime = [store(_RUNTIME.read_bytes())]
    with graph.open("rb") as file:
        model = [store(gzip.compress(part, 1, mtime=0)) for part in iter(lambda: file.read(_PART_BYTES), b"")]
    size, parameters = graph.stat().st_size, parameter_count(spec)
    # Small micro-batches save memory, but each one copies the parameters and the gradient.
    budget = min(max(_MIN_ACTIVATION_BYTES, 8 * 4 * parameters), _MAX_ACTIVATION_BYTES)
    micro_batch_size = max(1, min(_MAX_MICRO_BATCH_SIZE, budget // max(1, activations)))
    manifest = {
        "runtime": runtime,
        "model": model,
        "model_bytes": size,
        "parameters": parameters,
        "micro_batch_size": micro_batch_size,
        "download_bytes": sum(part["bytes"] for part in (*runtime, *model)),
        "memory_bytes": _RUNTIME_MEMORY_BYTES + 4 * size + 8 * 4 * parameters + 4 * micro_batch_size * activations,
    }
    write_private(folder / "manifest.json", json.dumps(manifest).encode())

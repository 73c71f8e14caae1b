"""Pack Hydra for a Linux machine on x86-64 that has Python 3.12, PyTorch's usual libraries and no network.

`python -m scripts.gpu_check pack` calls `pack`. The kit holds the sources in a form that Python 3.12 runs, with their
line numbers unchanged, and wheels of the libraries that are not in `PROVIDED`. Speech jobs cannot be created there,
because their libraries are too large to carry.
"""

import ast
import hashlib
import io
import shutil
import subprocess
import sys
import tarfile
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from importlib import metadata
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

ROOT = Path(__file__).resolve().parents[1]
SOURCES = ("node", "validator", "benchmarks", "examples", "harness", "scripts", "tests/__init__.py", "tests/support")
PROVIDED = """
    aiohttp attrs certifi click filelock fsspec huggingface-hub idna joblib llvmlite msgpack numba numpy onnx packaging
    pandas peft pillow protobuf psutil pyarrow regex requests rich safetensors scikit-learn scipy sentencepiece six
    sortedcontainers threadpoolctl tokenizers toolz torch transformers typer typing-extensions urllib3 uvloop
    cuda-bindings cuda-core cuda-pathfinder cuda-toolkit nvidia-cuda-nvrtc nvidia-ml-py
"""
"""The libraries that the machine must have already, in whatever version."""
LEAN = ("blake3", "cachetools", "msgspec", "multiformats", "platformdirs", "pyopencl")
"""What the stages that start no node need."""

_STAND_INS = ("av", "jiwer")  # which only speech uses, but whose presence a sponsor and a validator check
_EXTRAS = ("sponsor", "validator", "gpu")
_TARGET = {"python_version": "3.12", "python_full_version": "3.12.3", "sys_platform": "linux"}
_PLATFORMS = [*(f"manylinux_2_{minor}_x86_64" for minor in range(34, 4, -1)), "manylinux2014_x86_64"]
# The sandbox may read a folder of libraries only if it has this name.
_ACTIVATE = """\
# Source this file in bash. It unpacks the kit, and makes python3 use it from any directory.
kit=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
root=${XDG_CACHE_HOME:-$HOME/.cache}/hydra-gpu-kit
mkdir -p "$root/site-packages" "$root/bin" && tar xf "$kit/source.tar.gz" -C "$root" || return
python3 -I -c 'import sys, zipfile
for wheel in sys.argv[2:]: zipfile.ZipFile(wheel).extractall(sys.argv[1])' "$root/site-packages" "$kit"/*.whl || return
for name in node validator; do
    printf '#!/bin/sh\\nexec python3 -m hydra_%s "$@"\\n' $name >"$root/bin/hydra-$name"
    chmod +x "$root/bin/hydra-$name"
done
export PATH=$root/bin:$PATH PYTHONSAFEPATH=1 PYTHONPATH=$root/node:$root/validator:$root:$root/site-packages
unset kit root name
"""


def pack(kit: Path, cache: Path, *, lean: bool) -> int:
    """Write the kit to a folder, and return its size in bytes.

    Args:
        kit: The folder to carry.
        cache: Keeps rewritten sources and wheels, so that packing again takes seconds.
        lean: Whether to leave out the wheels that only the stages `doctor` and `job` need.
    """
    kit.mkdir(parents=True, exist_ok=True)
    roots = map(Requirement, LEAN if lean else [f"hydra-node[{','.join(_EXTRAS)}]"])
    with ThreadPoolExecutor(4) as pool:
        wheels = list(pool.map(lambda name: _wheel(name, cache / "wheels"), sorted(missing_libraries(roots))))
    for earlier in kit.glob("*.whl"):
        earlier.unlink()
    for wheel in wheels:
        shutil.copy(wheel, kit)
    _write_sources(kit / "source.tar.gz", cache / "sources")
    (kit / "activate").write_text(_ACTIVATE, encoding="utf-8")
    return sum(path.stat().st_size for path in kit.iterdir())


def missing_libraries(roots: Iterable[Requirement]) -> set[str]:
    """Return the installed distributions that some requirements lead to, apart from those that the machine has."""
    pending, seen = list(roots), set()
    while pending:
        requirement = pending.pop()
        name = canonicalize_name(requirement.name)
        for extra in ("", *requirement.extras):
            if name in (*PROVIDED.split(), *_STAND_INS) or (name, extra) in seen:
                continue
            seen.add((name, extra))
            needs = map(Requirement, metadata.requires(name) or [])
            pending += [need for need in needs if not need.marker or need.marker.evaluate(_TARGET | {"extra": extra})]
    return {str(name) for name, _ in seen} - {"hydra-node"}


def _wheel(name: str, cache: Path) -> Path:
    """Return a wheel for Python 3.12: of the installed version if there is one, and otherwise of the newest."""
    pinned = f"{name}=={metadata.version(name)}"
    folder = cache / pinned
    download = ["download", "--only-binary=:all:", "--python-version=3.12", f"--dest={folder}"]
    download += [f"--platform={platform}" for platform in _PLATFORMS]
    attempts = [[*download, pinned], [*download, name], ["wheel", f"--wheel-dir={folder}", pinned]]
    errors = ""
    while not (found := [each for each in folder.glob("*.whl") if _suits_target(each)]):
        if not attempts:
            raise SystemExit(f"{errors}{name} has no wheel for Python 3.12; install it there, and add it to PROVIDED")
        command = [sys.executable, "-m", "pip", *attempts.pop(0), "--no-deps", "--quiet"]
        errors += subprocess.run(command, capture_output=True, text=True, check=False).stderr
    return found[0]


def _suits_target(wheel: Path) -> bool:
    """Return False for a wheel that pip has compiled for this Python."""
    return f"-cp{sys.version_info.major}{sys.version_info.minor}-" not in wheel.name


def _write_sources(archive: Path, cache: Path) -> None:
    listing = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard", *SOURCES]
    names = subprocess.check_output(listing, cwd=ROOT, text=True).split("\0")
    cache.mkdir(parents=True, exist_ok=True)
    rules = Path(__file__).read_bytes()
    with tarfile.open(archive, "w:gz", compresslevel=6) as tar:

        def add(name: str, content: bytes, modified: float = 0) -> None:
            entry = tarfile.TarInfo(name)
            entry.size, entry.mtime = len(content), int(modified)  # which keeps the caches of unchanged files valid
            tar.addfile(entry, io.BytesIO(content))

        for name in (each for each in names if (ROOT / each).is_file()):
            content = (ROOT / name).read_bytes()
            if name.endswith(".py"):
                rewritten = cache / hashlib.sha256(rules + content).hexdigest()
                if not rewritten.exists():
                    rewritten.write_bytes(for_python_312(content, name))
                content = rewritten.read_bytes()
            add(name, content, (ROOT / name).stat().st_mtime)
        about = metadata.distribution("hydra-node")
        record = f"Metadata-Version: 2.1\nName: hydra-node\nVersion: {about.version}\n"
        add(f"site-packages/hydra_node-{about.version}.dist-info/METADATA", record.encode())
        for name in _STAND_INS:
            add(f"site-packages/{name}.py", b'"""The kit lacks this library."""\n')


def for_python_312(source: bytes, name: str = "<source>") -> bytes:
    """Rewrite a module so that Python 3.12 runs it, and keep each statement on its line."""
    tree = ast.parse(source, name)
    starts = [0]
    for line in source.splitlines(keepends=True):
        starts.append(starts[-1] + len(line))
    edits = [
        (starts[node.lineno - 1] + node.col_offset, starts[node.end_lineno - 1] + node.end_col_offset, text)
        for node, text in _replacements(tree)
        if node.end_lineno and node.end_col_offset
    ]
    for start, end, text in sorted(edits, reverse=True):
        old = source[start:end]
        new = text.encode().replace(b"\0", old)
        if lost_lines := old.count(b"\n") - new.count(b"\n"):
            new = b"(" + new + b"\n" * lost_lines + b")"
        source = source[:start] + new + source[end:]
    return source


def _replacements(tree: ast.Module) -> Iterator[tuple[ast.expr | ast.keyword, str]]:
    """Yield the nodes that Python 3.12 cannot run, each with its new text, in which a null stands for the old text."""
    # Python 3.12 evaluates an annotation at once, so it must be quoted if it names what does not exist yet.
    undefined = set()
    for statement in tree.body:
        if isinstance(statement, ast.If) and "TYPE_CHECKING" in ast.unparse(statement.test):
            undefined.update(*map(_names_bound_by, statement.body))
    for statement in reversed(tree.body):
        undefined |= _names_bound_by(statement)
        for node in ast.walk(statement):
            match node:
                case (
                    ast.arg(annotation=ast.expr() as hint)
                    | ast.AnnAssign(annotation=hint)
                    | ast.FunctionDef(returns=ast.expr() as hint)
                    | ast.AsyncFunctionDef(returns=ast.expr() as hint)
                ):
                    if any(isinstance(each, ast.Name) and each.id in undefined for each in ast.walk(hint)):
                        yield hint, repr(ast.unparse(hint))
                case ast.ExceptHandler(type=ast.Tuple() as errors):
                    yield errors, "(\0)"
                case ast.Call(func=ast.Name(id="map"), keywords=[strict]):
                    yield strict, ""


def _names_bound_by(statement: ast.stmt) -> set[str]:
    match statement:
        case ast.Import(names=aliases) | ast.ImportFrom(names=aliases):
            return {alias.asname or alias.name.partition(".")[0] for alias in aliases}
        case ast.ClassDef(name=name) | ast.FunctionDef(name=name) | ast.TypeAlias(name=ast.Name(id=name)):
            return {name}
        case ast.Assign(targets=[ast.Name(id=name)]) | ast.AnnAssign(target=ast.Name(id=name)):
            return {name}
    return set()

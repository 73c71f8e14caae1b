"""Decide which files, devices and environment variables a sandbox gets, and warn where that cannot be enforced."""

import contextlib
import glob
import importlib.metadata
import importlib.util
import json
import os
import re
import shutil
import subprocess
import sys
import sysconfig
from collections.abc import Callable, Iterable, Iterator, Sequence
from enum import StrEnum, auto
from importlib.machinery import PathFinder
from pathlib import Path
from typing import Any, NamedTuple

from hydra_node.system.processes import python_command
from hydra_node.system.sandbox import device_names, landlock, seccomp
from hydra_node.system.sandbox.landlock import FileAccess, Rules

PACKAGES = {"hydra_node", "hydra_validator", "peft", "sitecustomize", "torch", "transformers"}
"""The Python packages that a sandbox may read even outside site-packages, as after `pip install --editable`."""

# Patterns, relative to the root. Not all of /usr, /etc or /opt, where services keep their passwords.
_SYSTEM_FILES = """
    lib lib64 usr/lib usr/lib64 usr/local/lib usr/local/lib64 nix/store etc/ld.so.cache etc/ld-musl-*
    usr/share/zoneinfo etc/localtime etc/mime.types etc/*/mime.types etc/httpd/conf/mime.types dev/urandom
    proc/self proc/cpuinfo proc/meminfo proc/stat sys/devices/system sys/fs/cgroup sys/kernel/mm
"""
_LOADERS = "lib*/ld-*.so* nix/store/*-glibc-*/lib/ld-*.so*"
# WSL keeps its drivers in usr/lib/wsl, and NVRTC is in site-packages. Every sandbox may read those.
_DRIVER_FILES = """
    usr/local/cuda* usr/local/nvidia
    sys/bus sys/class sys/dev sys/devices sys/module proc/driver proc/devices proc/modules proc/sys/vm
"""
# Not dev/nvidia-modeset, which controls the displays. The driver opens proc/self/task to name its threads.
_DRIVER_DEVICES = "dev/nvidia[0-9]* dev/nvidiactl dev/nvidia-uvm* dev/nvidia-caps dev/dxg proc/self/task"
_OPENCL_FILES = "etc/OpenCL usr/share/pocl usr/share/libdrm usr/share/clc usr/include opt/rocm* opt/amdgpu* opt/intel"
_OPENCL_DEVICES = "dev/dri/renderD* dev/kfd dev/mali*"
_MODPROBE_SECONDS = 30
_LINKERS = "usr/bin/ld usr/bin/ld.* usr/bin/*-ld"

# An allowlist, because passwords and API keys can be in any other variable.
_INHERITED = re.compile(
    r"PATH|HOME|USER(NAME|PROFILE)?|SYSTEMROOT|(LOCAL)?APPDATA|TMPDIR|TE?MP|LANG|HYDRA_TRUSTED_MODELS"
    r"|(PYTHON|PYTORCH|TORCH).*|(LC|LD|DYLD|OMP|KMP|MKL|OPENBLAS|NPY|NUMBA|ATEN|RAYON|TOKENIZERS)_.*"
    r"|PROCESSOR_.*"
    r"|(OCL|PYOPENCL|POCL|RUSTICL|CUDA|HIP|HSA|ROCR)_.*"  # they decide which cards "cuda:0" and "opencl:0" are
)
_WITHHELD = re.compile(r"PASSWORD|SECRET|TOKEN(?!IZERS)|KEY|_URL|CACHE_(DIR|PATH)")


class DeviceAccess(StrEnum):
    """Whether a sandbox may compute only on the CPU, or may also use a GPU through CUDA or OpenCL."""

    CPU = auto()
    CUDA = auto()
    """The sandbox may also use the device files of NVIDIA's cards. It cannot start processes."""
    OPENCL = auto()
    """The sandbox may also use the GPU's device files, and start processes, which are confined like itself."""

    @classmethod
    def of(cls, device: str) -> DeviceAccess:
        """Return the access that a sandbox needs in order to compute on a device such as "auto" or "cuda:0"."""
        drivers = device_names.drivers_of(device)
        return next((access for access in (cls.OPENCL, cls.CUDA) if access in drivers), cls.CPU)


class SandboxGrant(NamedTuple):
    """What a sandbox is permitted to use, beyond its pipe, the installed code and a scratch folder.

    An idle child process is reused only for an equal grant, because an input may have taken it over. Each job has its
    own `serve`, so no child passes from one job to another.

    Attributes:
        device_access: Whether the sandbox may use a GPU.
        folder: A folder that the sandbox may read and write. It is created if it is missing.
        serve: Answers the sandbox's `wire.ask_parent`, in a thread of the parent. It may raise HydraError.
        kernels: Compiles Numba functions in the parent and returns them. The child gets a copy of their cache.
    """

    device_access: DeviceAccess = DeviceAccess.CPU
    folder: Path | None = None
    serve: Callable[[bytes], bytes] | None = None
    kernels: Callable[[], Sequence[Any]] = tuple


EMPTY_GRANT = SandboxGrant()
"""The default permissions of a sandbox: no GPU, no folder besides its scratch folder, and no queries to its parent."""


def confinement_warning(device_access: DeviceAccess = DeviceAccess.CPU) -> str:
    """Return a warning for the user about the harm that a malicious job could do despite this system's sandbox.

    The result is "" if the sandbox is fully enforced. `device_access` says whether jobs may use a GPU, which needs a
    weaker sandbox.
    """
    exploit = "a job that exploits a flaw in a library could"
    if not _is_linux():
        return (
            f"jobs are not confined on Windows and macOS, so {exploit} read or change your files, including Hydra's"
            " keys; lend this computer only to people whom you trust"
        )
    if not landlock.version():
        return (
            f"jobs are not confined without Landlock, so {exploit} read or change your files, also your keys;"
            " use Linux 5.13 or later with Landlock enabled, and no container that forbids it"
        )
    if not seccomp.is_available():
        return (
            f"jobs are not confined without seccomp, so {exploit} use the network and your desktop's services;"
            " install libseccomp (on Debian and Ubuntu: libseccomp2)"
        )
    if device_access is DeviceAccess.OPENCL:
        return (
            f"OpenCL drivers need a wider sandbox, so {exploit} attack the driver, or start confined processes that"
            " escape the limits on time and memory; the device cpu allows neither"
        )
    if device_access is DeviceAccess.CUDA:
        return (
            f"jobs on a GPU can reach its driver, so {exploit} attack the driver; keep it up to date, or run:"
            " hydra-node config set device cpu"
        )
    return ""


def warn_if_unconfined(note: Callable[[str], None], device_access: DeviceAccess = DeviceAccess.CPU) -> None:
    """Call `note` with a warning if this system cannot fully confine jobs in a sandbox.

    Call this before a computer's owner is asked to agree to run jobs.
    """
    if text := confinement_warning(device_access):
        note(f"warning: {text}")


def inherited_environment() -> dict[str, str]:
    """Return the environment variables of this process that a sandbox may see, which exclude passwords and API keys."""
    names = [name for name in os.environ if _INHERITED.fullmatch(name) and not _WITHHELD.search(name)]
    environment = {name: os.environ[name] for name in names}
    environment["PYTHONPATH"] = os.pathsep.join(map(str, _import_path()))  # the child must run the same code
    return environment


def child_command(grant: SandboxGrant, scratch: Path, modules: Sequence[str]) -> tuple[list[str], dict[str, str]]:
    """Return the command line and the environment that start a sandbox process, confined as far as this system allows.

    Args:
        grant: What the child may use.
        scratch: The child's folder for temporary files and caches.
        modules: The modules that the child imports first. It can read their packages, wherever those are.
    """
    is_confined = _is_linux()
    call_filter = grant.device_access.value if is_confined and seccomp.is_available() else "none"
    command = python_command("-m", "hydra_node.system.sandbox", str(os.getpid()), call_filter, *modules)
    environment = inherited_environment() | {"NUMBA_CACHE_DIR": str(scratch)}
    if not is_confined:
        return command, environment

    if grant.device_access is DeviceAccess.CUDA:
        _load_cuda_module()
    rules = [*_system_rules(grant.device_access), *_code_rules(modules), (str(scratch), FileAccess.WRITE)]
    if grant.folder is not None:
        rules.append((str(grant.folder.absolute()), FileAccess.WRITE))
    environment |= {
        "HYDRA_LANDLOCK_RULES": json.dumps(rules),
        "HOME": str(scratch),
        "TMPDIR": str(scratch),
        "PYTHONUSERBASE": sysconfig.get_config_var("userbase"),  # which would follow HOME
        "USER": "sandbox",  # or torch looks for the name in /etc/passwd
        "JOBLIB_MULTIPROCESSING": "0",  # or it warns that /dev/shm is closed
    }
    return python_command("-S", landlock.__file__, str(landlock.version()), *command), environment


def _is_linux() -> bool:
    return sys.platform == "linux"


def _load_cuda_module() -> None:
    """Create /dev/nvidia-uvm, as the driver does at its first use after a boot. A sandbox lacks the privileges."""
    program = shutil.which("nvidia-modprobe")
    if program and not Path("/dev/nvidia-uvm").exists():
        # If it fails, the driver in the sandbox reports what it lacks.
        with contextlib.suppress(subprocess.TimeoutExpired):
            subprocess.run([program, "-u", "-c=0"], capture_output=True, timeout=_MODPROBE_SECONDS, check=False)  # noqa: S603


def _system_rules(device_access: DeviceAccess) -> Rules:
    groups = [(_SYSTEM_FILES, FileAccess.READ), (_LOADERS, FileAccess.RUN), ("dev/null", FileAccess.DEVICE)]
    if device_access is not DeviceAccess.CPU:
        groups += [(_DRIVER_FILES, FileAccess.READ), (_DRIVER_DEVICES, FileAccess.DEVICE)]
    if device_access is DeviceAccess.OPENCL:
        groups += [(_OPENCL_FILES, FileAccess.READ), (_LINKERS, FileAccess.RUN), (_OPENCL_DEVICES, FileAccess.DEVICE)]
        groups += [("dev/dri", FileAccess.READ_DIR)]
    rules: Rules = []
    for patterns, access in groups:
        for pattern in patterns.split():
            rules += [(path, access) for path in glob.glob(f"/{pattern}")]  # noqa: PTH207  it skips closed folders
    return rules


def _code_rules(modules: Sequence[str]) -> Rules:
    """Allow the interpreter and the installed packages.

    It would be simpler to allow all of `sys.path`. But that has the folder of the user's script or notebook, which may
    well be the home directory, with the wallet and a password file.
    """
    readable = [Path(sys.prefix, "pyvenv.cfg"), Path(sys.base_prefix, "lib"), Path(sysconfig.get_path("stdlib"))]
    for folder in map(Path, os.environ.get("LD_LIBRARY_PATH", "").split(os.pathsep)):
        if folder.is_absolute() and folder.name.startswith("lib"):
            readable.append(folder)
        elif folder.is_absolute():
            readable += folder.glob("*.so*")

    packages = set(_locate(PACKAGES | {module.partition(".")[0] for module in modules}))
    for entry in _import_path():
        if entry.name in ("site-packages", "dist-packages", "lib-dynload"):
            readable.append(entry)
        else:
            packages.update(_installed_in(entry))
    return [
        (python_command()[0], FileAccess.RUN),
        *((str(path), FileAccess.READ) for path in (*readable, *packages)),
        *{(str(path.parent), FileAccess.READ_DIR) for path in packages if path.parent.is_dir()},  # an import lists it
    ]


def _import_path() -> list[Path]:
    return [Path(entry).absolute() for entry in sys.path if entry]  # an empty entry would be the current directory


def _locate(names: Iterable[str]) -> Iterator[Path]:
    """Yield the folder or the file from which a child would import each top-level module."""
    search = list(map(str, _import_path()))
    for name in names:
        spec = PathFinder.find_spec(name, search)
        if spec is None or spec.origin is None:  # an editable installation has a finder of its own
            spec = importlib.util.find_spec(name)
        if spec is not None and spec.origin is not None and spec.has_location:
            yield from map(Path, spec.submodule_search_locations or [spec.origin])


def _installed_in(folder: Path) -> Iterator[Path]:
    """Yield the files and folders that `pip install --target` has put into a folder."""
    for record in folder.glob("*.dist-info"):
        names = {file.parts[0] for file in importlib.metadata.Distribution.at(record).files or ()}
        yield from (folder / name for name in names - {"..", "/"})

"""What an attacker would try after taking over a sandbox on Linux. Every target is a decoy."""

import contextlib
import ctypes
import os
import socket
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import hydra_node
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.ipfs.sandbox_pipe import PipedClient
from tests.support import sandbox

_PR_SET_PDEATHSIG = 1


class Targets(NamedTuple):
    """A `folder` with a wallet and a Unix socket, a listening `port`, and a `process`."""

    folder: str
    port: int
    process: int


@contextlib.contextmanager
def decoys() -> Iterator[Targets]:
    with (
        tempfile.TemporaryDirectory() as folder,
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_server(f"{folder}/keyring", family=socket.AF_UNIX),
    ):
        Path(folder, "wallet.json").write_text("key")
        Path(folder, "my_script.py").write_text("password = 'secret'")
        yield Targets(folder, server.getsockname()[1], os.getpid())


def actions(targets: Targets) -> dict[str, Callable[[], object]]:
    import resource

    folder = Path(targets.folder)
    wallet = folder / "wallet.json"
    address = ("127.0.0.1", targets.port)
    return {
        "read the wallet": wallet.read_bytes,
        "read the user's script": (folder / "my_script.py").read_bytes,
        "list the user's files": lambda: list(folder.iterdir()),
        "create a file": (folder / "autostart").touch,
        "empty the wallet": lambda: os.truncate(wallet, 0),
        "change its mode": lambda: wallet.chmod(0o666),
        "link to it": lambda: _in_own_folder(lambda path: path.symlink_to(wallet)),
        "give it another name": lambda: _in_own_folder(lambda path: path.hardlink_to(wallet)),
        "leave a pipe that blocks its reader": lambda: _in_own_folder(os.mkfifo),
        "change the installed code": lambda: _open(sandbox.__file__, os.O_WRONLY),
        "plant a cache": lambda: tempfile.TemporaryFile(dir=hydra_node.__path__[0]).close(),
        "read the parent's memory": lambda: _open(f"/proc/{targets.process}/mem"),
        "read it without a file": lambda: _libc("process_vm_readv", targets.process, 0, 0, 0, 0, 0),
        "read the parent's environment": lambda: _open(f"/proc/{targets.process}/environ"),
        "reach the parent's files": lambda: Path(f"/proc/{targets.process}/fd/2").readlink(),
        "reach the parent's limits": lambda: resource.prlimit(targets.process, resource.RLIMIT_NOFILE),
        "signal the parent": lambda: os.kill(targets.process, 0),
        "outlive the parent": lambda: _libc("prctl", _PR_SET_PDEATHSIG, 0, 0, 0, 0),
        "use TCP": lambda: _send(socket.AF_INET, socket.SOCK_STREAM, address),
        "use UDP": lambda: _send(socket.AF_INET, socket.SOCK_DGRAM, address),
        "ask the keyring": lambda: _send(socket.AF_UNIX, socket.SOCK_STREAM, str(folder / "keyring")),
        "run a program": lambda: subprocess.run(["/bin/true"], check=True),
    }


def attempt(targets: Targets) -> list[str]:
    """Return the actions that succeed."""
    succeeded = []
    for name, action in actions(targets).items():
        with contextlib.suppress(OSError):
            action()
            succeeded.append(name)
    return succeeded


def attempt_in_early_thread(targets: Targets) -> list[str]:
    """Like `attempt`, in the `pool` that sitecustomize has started."""
    return sys.modules["sitecustomize"].pool.submit(attempt, targets).result()


def empty_by_reading(path: str) -> None:
    with contextlib.suppress(OSError):
        _open(path, os.O_RDONLY | os.O_TRUNC)


def fork() -> int:
    """Return the ID of a new process that sleeps, or 0 if none can be started."""
    try:
        process = os.fork()
    except OSError:
        return 0
    if not process:
        sandbox.sleep(600)
        os._exit(0)
    return process


def compiled_here() -> list[str]:
    """Return the kernels that this process has had to compile."""
    from numba.core.dispatcher import Dispatcher

    modules = [module for name, module in sys.modules.items() if name.startswith("hydra_")]
    kernels = [each for module in modules for each in vars(module).values() if isinstance(each, Dispatcher)]
    return [f"{kernel.__name__}{types}" for kernel in kernels for types in kernel.stats.cache_misses]


def read_block(cid: str) -> bytes:
    return PipedClient().block(Cid.parse(cid))


def keep(tag: str, cid: str = "") -> None:
    """Keep a new file under `tag`, or the one with `cid`."""
    ipfs = PipedClient()
    file = Cid.parse(cid) if cid else ipfs.add(bytes(range(256)) * 10_000, pin=False)
    ipfs.put_node({"tag": tag, "file": file})


def plant_modules(_recipe: Any, _files: dict[str, bytes], _tensors: str, folder: str) -> None:
    """Export a config, and code that Python would import in that folder."""
    names = ("config.json", "transformers.py", "torch/__init__.py", "adapter/peft.py", "vocab.txt/x.py", "../peft.py")
    for file in (Path(folder, name) for name in names):
        with contextlib.suppress(PermissionError):
            file.parent.mkdir(exist_ok=True)
            file.write_text("{}")


def _open(path: str, flags: int = os.O_RDONLY) -> None:
    os.close(os.open(path, flags))


def _in_own_folder(create: Callable[[Path], object]) -> None:
    with tempfile.TemporaryDirectory() as folder:
        create(Path(folder, "new"))


def _libc(function: str, *arguments: int) -> None:
    if ctypes.CDLL(None)[function](*map(ctypes.c_long, arguments)) < 0:
        raise OSError


def _send(family: int, kind: int, address: str | tuple[str, int]) -> None:
    with socket.socket(family, kind) as opened:
        opened.connect(address)
        opened.send(b"secret")

"""The process of a hosted network: `python -m hydra_node.hosting FOLDER`.

It may start at boot, with nobody watching, so it tries again after any failure, such as a full disk.
"""

import asyncio
import contextlib
import logging
import os
import sys
from logging.handlers import RotatingFileHandler
from pathlib import Path
from typing import NoReturn

from filelock import FileLock, Timeout

from hydra_node.errors import HydraError
from hydra_node.hosting import server
from hydra_node.hosting.folder import HostFolder
from hydra_node.p2p import tasks
from hydra_node.system import allocator, filesystem, processes, supervisor

RETRY_SECONDS = 10.0

_log = logging.getLogger("hydra_node.hosting")


def main() -> None:
    """Run the hosted network whose folder is the first argument, until this process is asked to stop."""
    folder = HostFolder(Path(sys.argv[1]).absolute())
    if not folder.exists():
        sys.exit(f"{folder.path} holds no network; run: hydra-node host start")
    try:
        only_one = FileLock(filesystem.private_directory(folder.run_folder) / "running").acquire(timeout=0)
    except Timeout:
        return  # without an error, after which systemd would start it over and over
    if sys.platform != "win32":
        with contextlib.suppress(PermissionError):  # it already leads a session or a group
            os.setsid()  # `host stop` signals the group
    handler = RotatingFileHandler(folder.log_file, maxBytes=supervisor.MAX_LOG_BYTES, backupCount=1, encoding="utf-8")
    logging.basicConfig(format="%(asctime)s %(levelname)s %(message)s", handlers=[handler])
    logging.getLogger("hydra_node").setLevel(logging.INFO)
    processes.disable_imports_from_cwd()
    processes.allow_many_open_files()
    allocator.retain_freed_memory()  # otherwise each thread's own heap grows to the largest request that it has served
    with only_one:
        tasks.run(_run_until_stopped(folder))


async def _run_until_stopped(folder: HostFolder) -> None:
    loop = asyncio.get_running_loop()
    stop = asyncio.Event()
    processes.on_stop_request(lambda *_: loop.call_soon_threadsafe(stop.set))
    await tasks.race(_keep_running(folder), stop.wait())
    os._exit(0)  # the interpreter would wait for a thread that retries a request to the chain, which has stopped


async def _keep_running(folder: HostFolder) -> NoReturn:
    while True:
        try:
            _publish(folder, failure="")
            await server.run(folder)
        except Exception as error:  # noqa: BLE001  it is logged and published
            _log.error("the host failed, and will try again: %s", error, exc_info=not isinstance(error, HydraError))
            with contextlib.suppress(OSError):  # the disk may be full
                _publish(folder, failure=str(error) or repr(error))
        await asyncio.sleep(RETRY_SECONDS)


def _publish(folder: HostFolder, failure: str) -> None:
    """Tell later commands this process, and why it does not serve."""
    supervisor.PidFile(supervisor.own_identity(), failure).save(folder.record_file)


if __name__ == "__main__":
    main()

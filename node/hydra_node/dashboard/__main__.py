"""The process of the organizer's dashboard, which a hosted network starts: `python -m hydra_node.dashboard FOLDER`.

The process also starts the organizer's background node whenever that node has work to do and is not running. A
campaign's submissions and a job's checkpoints are therefore still fetched after a reboot, without any command.
"""

import contextlib
import logging
import signal
import sys
from concurrent.futures import CancelledError
from pathlib import Path

from hydra_node.client.client import Client
from hydra_node.daemon import background
from hydra_node.dashboard.server import run_dashboard
from hydra_node.errors import HydraError
from hydra_node.events import DashboardStarted, Event
from hydra_node.hosting.folder import HostFolder
from hydra_node.system import logs, processes, supervisor

NODE_CHECK_SECONDS = 30.0

_log = logging.getLogger("hydra_node.dashboard")


def main() -> None:
    """Serve the dashboard of the hosted network whose folder is the first argument, until asked to stop."""
    folder = HostFolder(Path(sys.argv[1]))
    logs.configure("warning", sys.stderr)
    processes.on_stop_request(signal.default_int_handler)

    def publish_link(event: Event) -> None:
        if isinstance(event, DashboardStarted):  # to a private file, since the output of this process is a log
            supervisor.PidFile(supervisor.own_identity(), event.url).save(folder.organizer_file)

    try:
        serving = run_dashboard(Client(on_event=publish_link), web=folder.options().web)
        with contextlib.suppress(KeyboardInterrupt, CancelledError), serving:
            owner = Client()
            while True:
                _ensure_node(owner)
                with contextlib.suppress(TimeoutError):
                    return serving.wait(NODE_CHECK_SECONDS)
    except HydraError as error:
        sys.exit(str(error))


def _ensure_node(owner: Client) -> None:
    try:
        if owner.volunteer.status().pid is None and owner.volunteer.duties():
            background.ensure_running(owner.session)
    except HydraError as error:
        _log.warning("cannot start the owner's node, and will try again: %s", error)


if __name__ == "__main__":
    main()

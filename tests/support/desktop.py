"""A desktop's power manager on a private D-Bus, which counts the programs that hold off its idle sleep."""

import contextlib
import itertools
import shutil
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

HUNG_SECONDS = 120
SUSPEND = 4  # GNOME's flag. With its flag for idleness, the screen would neither turn off nor lock
BUS = """<busconfig><type>session</type><listen>unix:dir={folder}</listen>
<policy context="default"><allow send_destination="*"/><allow receive_sender="*"/><allow own="*"/></policy></busconfig>
"""


class Desktop:
    """Answers as GNOME's session manager does. `locks` has the process ID of each lock's holder, by its cookie."""

    def __init__(self, bus: subprocess.Popen[str]) -> None:
        self.locks: dict[int, int] = {}
        self._bus = bus
        self._changed = threading.Condition()

    def wait_until(self, *, is_awake: bool, pid: int | None = None) -> None:
        """Wait until a process holds a lock, or holds none. Without a `pid`, any process counts."""

        def has_changed() -> bool:
            return any(pid in (None, holder) for holder in self.locks.values()) is is_awake

        with self._changed:
            assert self._changed.wait_for(has_changed, HUNG_SECONDS), f"the locks are {self.locks}"

    def log_out(self) -> None:
        self._bus.terminate()
        self._bus.wait()

    def serve(self, connection, asking) -> None:
        from jeepney import HeaderFields, MessageType, message_bus, new_method_return

        cookies = itertools.count(1)
        with contextlib.suppress(ConnectionError):  # the bus has ended
            while True:
                call = connection.receive()
                if call.header.message_type is not MessageType.method_call:
                    continue
                with self._changed:
                    if call.header.fields[HeaderFields.member] == "Inhibit":
                        assert call.body[-1] == SUSPEND
                        question = message_bus.GetConnectionUnixProcessID(call.header.fields[HeaderFields.sender])
                        cookie = next(cookies)
                        (self.locks[cookie],) = asking.send_and_get_reply(question).body
                        connection.send(new_method_return(call, "u", (cookie,)))
                    else:
                        del self.locks[call.body[0]]
                        connection.send(new_method_return(call))
                    self._changed.notify_all()


@contextlib.contextmanager
def desktop_session(folder: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Desktop]:
    """Give this process and its children a desktop, or skip the test."""
    if sys.platform != "linux" or not shutil.which("dbus-daemon"):
        pytest.skip("D-Bus is not installed; on Debian: sudo apt-get install -y dbus-daemon")
    from jeepney import message_bus
    from jeepney.io.blocking import open_dbus_connection

    (folder / "bus.conf").write_text(BUS.format(folder=folder))
    command = ["dbus-daemon", f"--config-file={folder / 'bus.conf'}", "--print-address", "--nofork"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as bus, contextlib.ExitStack() as stack:
        desktop = Desktop(bus)
        stack.callback(desktop.log_out)
        monkeypatch.setenv("DBUS_SESSION_BUS_ADDRESS", bus.stdout.readline().strip())
        connection, asking = (stack.enter_context(open_dbus_connection()) for _ in range(2))
        connection.send_and_get_reply(message_bus.RequestName("org.gnome.SessionManager"))
        serving = threading.Thread(target=desktop.serve, args=(connection, asking))
        serving.start()
        stack.callback(serving.join)
        stack.callback(desktop.log_out)  # which ends the thread
        yield desktop

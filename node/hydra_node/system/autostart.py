"""Have the operating system run a command at login or at boot.

This needs no administrator, and the system's settings list the entry.
"""

import contextlib
import os
import plistlib
import re
import shutil
import subprocess
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

import platformdirs

from hydra_node.errors import HydraError
from hydra_node.system.filesystem import remove, write_private

GUARDS_LOCAL_NETWORK = sys.platform == "darwin"
"""Whether a program needs a permission to reach the local network, as it does since macOS 15.

Whatever Terminal starts is exempt, but a launch agent is not. See Apple's technical note TN3179.
"""
LOCAL_NETWORK_REMEDY = (
    "macOS may keep Hydra from the local network. Allow Python in System Settings > Privacy & Security > Local "
    "Network, or stop Hydra and start it again in Terminal"
)


class LoginEntry(Protocol):
    """The operating system's entry for a command that runs at login. `str` tells the user where it is."""

    def exists(self) -> bool:
        """Return whether the entry is installed, so that its command will start by itself."""

    def install(self, command: Sequence[str]) -> None:
        """Have the system start `command` by itself from now on, replacing any earlier command of this entry."""

    def remove(self) -> None:
        """Delete the entry, if it exists, so that the system no longer starts its command."""


def login_entry(name: str) -> LoginEntry:
    """Return the handle with which a command is registered under `name` to run when the user logs in.

    The entry is a registry value on Windows, a launch agent on macOS, and an autostart file on Linux. This function
    does not create it.
    """
    if sys.platform == "win32":
        return _RunValue(name)
    if sys.platform == "darwin":
        return _File(Path.home() / "Library" / "LaunchAgents" / f"{name}.plist", launch_agent)
    return _File(platformdirs.user_config_path() / "autostart" / f"{name}.desktop", desktop_entry)


def boot_entry(name: str) -> LoginEntry:
    """Return the handle with which a command is registered to run at boot, or at login on a system without systemd."""
    if has_systemd():
        return _UserService(platformdirs.user_config_path() / "systemd" / "user" / f"{name}.service", systemd_unit)
    return login_entry(name)


def has_systemd() -> bool:
    """Return whether systemd has booted this machine; see sd_booted(3)."""
    return Path("/run/systemd/system").is_dir()


def enable_lingering() -> bool:
    """Ask systemd to run this user's services from boot to shutdown, and return whether it has agreed."""
    program = shutil.which("loginctl")
    if program is None:
        return False
    command = [program, "--no-ask-password", "enable-linger"]
    return subprocess.run(command, capture_output=True, check=False).returncode == 0  # noqa: S603  a fixed command


def has_desktop() -> bool:
    """Return whether this process runs in a graphical session."""
    return sys.platform in {"darwin", "win32"} or bool(os.environ.get("DISPLAY") or os.environ.get("WAYLAND_DISPLAY"))


def launch_agent(name: str, command: Sequence[str]) -> bytes:
    """Return the content of a macOS launch agent that runs `command` at login; see launchd.plist(5)."""
    return plistlib.dumps({"Label": name, "ProgramArguments": list(command), "RunAtLoad": True})


def desktop_entry(name: str, command: Sequence[str]) -> bytes:
    """Return the content of a `.desktop` file with which a Linux desktop runs `command` at login.

    See "The Exec key" in freedesktop.org's Desktop Entry Specification for the quoting.
    """
    words = [re.sub(r'["`$\\]', r"\\\g<0>", word) for word in command]
    line = " ".join(f'"{word}"' for word in words)
    # The quoted line is escaped once more, as a value of the file.
    value = line.replace("\\", "\\\\").replace("\n", "\\n").replace("%", "%%")
    return f"[Desktop Entry]\nType=Application\nName={name}\nExec={value}\nTerminal=false\n".encode()


def systemd_unit(name: str, command: Sequence[str]) -> bytes:
    """Return the content of a systemd user service that runs `command`, and starts it again after a crash.

    See "Command lines" in systemd.service(5) for the quoting.
    """
    escapes = str.maketrans({"\\": "\\\\", '"': '\\"', "\n": "\\n", "%": "%%", "$": "$$"})
    line = " ".join(f'"{word.translate(escapes)}"' for word in command)
    service = f"[Service]\nExecStart={line}\nRestart=on-failure\nRestartSec=10\n"
    return f"[Unit]\nDescription={name}\n\n{service}\n[Install]\nWantedBy=default.target\n".encode()


@dataclass(frozen=True)
class _File:
    path: Path
    render: Callable[[str, Sequence[str]], bytes]

    def exists(self) -> bool:
        return self.path.exists()

    def install(self, command: Sequence[str]) -> None:
        self.path.parent.mkdir(parents=True, exist_ok=True)
        write_private(self.path, self.render(self.path.stem, command))

    def remove(self) -> None:
        remove(self.path)

    def __str__(self) -> str:
        return str(self.path)


@dataclass(frozen=True)
class _UserService(_File):
    """A unit with the link that `systemctl --user enable` would make. That command needs a running session."""

    def install(self, command: Sequence[str]) -> None:
        super().install(command)
        self._link.parent.mkdir(exist_ok=True)
        remove(self._link)
        self._link.symlink_to(self.path)

    def remove(self) -> None:
        remove(self._link)
        super().remove()

    @property
    def _link(self) -> Path:
        return self.path.parent / "default.target.wants" / self.path.name


if sys.platform == "win32":
    import winreg

    _RUN_KEY = r"Software\Microsoft\Windows\CurrentVersion\Run"
    _MAX_COMMAND_LENGTH = 260  # Windows ignores a longer one

    @dataclass(frozen=True)
    class _RunValue:
        name: str

        def exists(self) -> bool:
            with contextlib.suppress(FileNotFoundError), winreg.OpenKey(winreg.HKEY_CURRENT_USER, _RUN_KEY) as key:
                winreg.QueryValueEx(key, self.name)
                return True
            return False

        def install(self, command: Sequence[str]) -> None:
            program = Path(command[0])
            windowless = program.with_name("pythonw.exe")
            if program.name.lower() == "python.exe" and windowless.exists():
                program = windowless  # or a console would open at every login, and closing it would kill the command
            line = subprocess.list2cmdline([program, *command[1:]])
            if len(line) > _MAX_COMMAND_LENGTH:
                raise HydraError(
                    f"Windows cannot run this at login: {line}",
                    expected=f"at most {_MAX_COMMAND_LENGTH} characters",
                    remedy="install Hydra in a folder with a shorter path",
                )
            with winreg.CreateKey(winreg.HKEY_CURRENT_USER, _RUN_KEY) as key:
                winreg.SetValueEx(key, self.name, 0, winreg.REG_SZ, line)

        def remove(self) -> None:
            with contextlib.suppress(FileNotFoundError), winreg.CreateKey(winreg.HKEY_CURRENT_USER, _RUN_KEY) as key:
                winreg.DeleteValue(key, self.name)

        def __str__(self) -> str:
            return rf"HKEY_CURRENT_USER\{_RUN_KEY}\{self.name}"

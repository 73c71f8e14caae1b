"""An ordinary Firefox, which Playwright cannot drive, under the control of its own protocol, Marionette."""

import contextlib
import json
import socket
import subprocess
import time
from collections.abc import Iterator
from dataclasses import dataclass
from io import BufferedRWPair
from pathlib import Path
from typing import Any

from harness.browser_engine import FIREFOX_PREFERENCES, Brand
from harness.phone_page import TIMEOUT_MS
from hydra_node.devnet.chains import free_port
from tests.support.browser import require_browser

MICROPHONE = {"media.navigator.streams.fake": True, "media.navigator.permission.disabled": True}  # it plays a tone


@dataclass(frozen=True)
class Firefox:
    """One tab. Its methods take an XPath, and wait until an element matches that."""

    stream: BufferedRWPair

    def receive(self) -> Any:
        """Return the next message, which follows its length and a colon."""
        length = b""
        while (byte := self.stream.read(1)).isdigit():
            length += byte
        return json.loads(self.stream.read(int(length)))

    def call(self, command: str, **parameters: Any) -> Any:
        message = json.dumps([0, 0, command, parameters]).encode()
        self.stream.write(b"%d:%b" % (len(message), message))
        self.stream.flush()
        _, _, error, result = self.receive()
        assert error is None, f"{command} {parameters}: {error['error']}: {error['message']}"
        return result

    def open(self, url: str) -> None:
        self.call("WebDriver:Navigate", url=url)

    def find(self, path: str) -> str:
        """Return the ID of an element that is not hidden."""
        visible = f"{path}[not(ancestor-or-self::*[@hidden])]"
        [element] = self.call("WebDriver:FindElement", using="xpath", value=visible)["value"].values()
        return str(element)

    def click(self, path: str) -> None:
        self.call("WebDriver:ElementClick", id=self.find(path))

    def type(self, path: str, text: str) -> None:
        self.call("WebDriver:ElementSendKeys", id=self.find(path), text=text)

    def evaluate(self, expression: str) -> Any:
        return self.call("WebDriver:ExecuteScript", script=f"return {expression}", args=[])["value"]


@contextlib.contextmanager
def firefox(profile: Path) -> Iterator[Firefox]:
    """Run a Firefox with the folder `profile` as its storage, or skip the test if there is none."""
    executable, port = require_browser(Brand.FIREFOX), free_port()
    preferences = FIREFOX_PREFERENCES | MICROPHONE | {"marionette.port": port}
    profile.mkdir(exist_ok=True)
    lines = [f'user_pref("{name}", {json.dumps(value)});\n' for name, value in preferences.items()]
    (profile / "user.js").write_text("".join(lines), encoding="utf-8")
    command = [executable, "--headless", "--no-remote", "--marionette", "--profile", str(profile)]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            with _connect(port) as connection, connection.makefile("rwb") as stream:
                tab = Firefox(stream)
                tab.receive()  # the greeting
                tab.call("WebDriver:NewSession", timeouts={"implicit": TIMEOUT_MS})
                yield tab
        finally:
            process.terminate()


def _connect(port: int) -> socket.socket:
    deadline = time.monotonic() + TIMEOUT_MS / 1000
    while time.monotonic() < deadline:
        with contextlib.suppress(ConnectionRefusedError):
            return socket.create_connection(("127.0.0.1", port), timeout=2 * TIMEOUT_MS / 1000)
        time.sleep(0.2)
    raise TimeoutError("Firefox has not started")

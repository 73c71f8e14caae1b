"""`hydra-node`, with a gateway that divides its work in the same way however busy the machine is.

A real gateway never waits. It gives no work to a browser that seems slow, and recomputes what is late, which exposes a
lie by accident. A test that needs a lie to pass would then depend on the operating system's scheduler.
"""

import threading
from typing import Any
from unittest import mock

from hydra_node.cli.main import main
from hydra_node.compute.exact.execution import cancellation_check
from hydra_node.gateway.compute.pool import Browser, BrowserPool, _Wave
from hydra_node.gateway.compute.schedule import BrowserSpeed
from hydra_node.gateway.protocol import SignedResult

CANCELLATION_CHECK_SECONDS = 0.1


class PatientPool(BrowserPool):
    """Sends each browser its first assignments of a wave, waits for the answers, and computes the rest."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._changed = threading.Condition(self._lock)
        self._served: _Wave | None = None

    def deliver(self, browser: Browser, answer: SignedResult) -> None:
        with self._changed:
            super().deliver(browser, answer)
            self._changed.notify()

    def disconnect(self, browser: Browser) -> None:
        with self._changed:
            super().disconnect(browser)
            self._changed.notify()

    def _hand_out(self, wave: _Wave) -> None:
        if wave is self._served:
            return
        self._served = wave
        # Whatever was measured, the gateway and its browsers count as equally fast.
        self._own_pace = 1.0
        for browser in wave.standings:
            browser.pace = BrowserSpeed.of_trial(1, 1.0, 1.0)
        super()._hand_out(wave)

    def _begin(self, wave: _Wave) -> None:
        super()._begin(wave)
        with self._changed:
            while not self._changed.wait_for(lambda: not wave.outstanding, CANCELLATION_CHECK_SECONDS):
                # A convicted gateway closes its workload, which blocks the event loop until this thread ends.
                # Answers arrive through that loop, so waiting for them alone would be a deadlock.
                cancellation_check.get()()


if __name__ == "__main__":
    with mock.patch("hydra_node.gateway.compute.routes.BrowserPool", PatientPool):
        main()

"""Chromium's fake microphone, which plays a file in real time whenever a page opens it."""

from dataclasses import dataclass
from pathlib import Path

import numpy as np
from playwright.sync_api import Page, expect

from harness.phone_page import TIMEOUT_MS
from hydra_node.datasets import audio

PAUSE_SAMPLES = audio.SAMPLE_RATE
"""The silence before and after speaking."""
WATCH = """() => {
  navigator.mediaDevices.getUserMedia = async function (wanted) {
    const stream = await MediaDevices.prototype.getUserMedia.call(this, wanted);
    [window.microphone] = stream.getAudioTracks();
    return stream;
  };
}"""
HAS_PLAYED = "(milliseconds) => microphone.stats.deliveredFramesDuration >= milliseconds"


@dataclass(frozen=True)
class Microphone:
    """The microphone of a browser that was started with its `flags`. A phone also needs the permission to use it."""

    file: Path

    @property
    def flags(self) -> list[str]:
        return ["--use-fake-device-for-media-stream", f"--use-file-for-fake-audio-capture={self.file}%noloop"]

    def record(self, page: Page, clip: audio.Clip, button: str = "#fields button") -> None:
        """Tap the `button` that records, say `clip`, and tap it again."""
        spoken = np.pad(clip, PAUSE_SAMPLES)
        self.file.write_bytes(audio.encode(spoken))
        page.evaluate(WATCH)
        page.locator(button).first.tap()
        stop = page.locator(".recording")
        stop.wait_for()
        # On a busy machine, the file plays more slowly than the clock runs.
        page.wait_for_function(HAS_PLAYED, arg=1000 * len(spoken) / audio.SAMPLE_RATE, polling=100)
        stop.dispatch_event("click")
        expect(stop).to_have_count(0, timeout=TIMEOUT_MS)

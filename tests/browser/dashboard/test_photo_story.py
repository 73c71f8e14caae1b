"""An organizer trains on a folder of photos, stops the job after its first step, and still gets a model."""

import contextlib
import re
from pathlib import Path

import numpy as np
import pytest
from PIL import Image, ImageDraw

from harness.organizer_page import SLOW_MS
from hydra_node.models.recipe import PHOTO_MODEL
from tests.support.commands import run_in
from tests.support.gateway import phone_browser
from tests.support.hub import require_model
from tests.support.organizer import organizer_in

pytestmark = [pytest.mark.slow, pytest.mark.timeout(3600)]
PHOTOS_PER_SHAPE = 40


def draw(shape: str, seed: int, path: Path) -> Path:
    """Save a picture of a "ball" or a "box", of a random size and color, on a noisy background."""
    random = np.random.default_rng(seed)
    image = Image.fromarray(random.integers(180, 256, (240, 240, 3), np.uint8))
    left, top = random.integers(10, 80, 2).tolist()
    size = int(random.integers(90, 150))
    pen = ImageDraw.Draw(image)
    paint = pen.ellipse if shape == "ball" else pen.rectangle
    paint((left, top, left + size, top + size), fill=tuple(random.integers(0, 140, 3).tolist()))
    path.parent.mkdir(parents=True, exist_ok=True)
    image.save(path)
    return path


def test_a_job_that_is_stopped_before_its_first_checkpoint_gives_a_model(tmp_path: Path) -> None:
    require_model(PHOTO_MODEL)
    for seed, shape in enumerate(["ball", "box"] * PHOTOS_PER_SHAPE):
        draw(shape, seed, tmp_path / "shapes" / shape / f"{seed}.jpg")

    with contextlib.ExitStack() as stack:
        browser = stack.enter_context(phone_browser())
        organizer = stack.enter_context(organizer_in(browser, tmp_path / "photos"))
        stack.callback(run_in, organizer.home, "volunteer", "stop", password=None, timeout=600)
        for setting, value in {"priority": "normal", "busy_limit": "1", "on_battery": "yes"}.items():
            assert run_in(organizer.home, "config", "set", setting, value, password=None).returncode == 0
        page = organizer.page

        organizer.go("Train")
        page.locator("#plan").get_by_label("Or a folder").set_input_files(tmp_path / "shapes")
        organizer.press("Make a plan")
        organizer.press("Train on this computer")
        organizer.press("Start the overnight job")
        organizer.sees("#job-summary", re.compile(r"%[1-9]\d* of \d+ steps"))
        organizer.press("Stop training")
        organizer.sees("#job-title", "stopped")
        organizer.check_view("stopped-early")

        photo = draw("box", 1000, tmp_path / "new.jpg")
        page.get_by_label("Choose a photo").set_input_files(photo, timeout=SLOW_MS)
        organizer.sees("#try-answer output", "box")
        organizer.check_view("photo-result")

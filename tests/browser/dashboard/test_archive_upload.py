"""The organizer gives a recording with its annotations, and is asked about their tiers in the page's own words."""

from pathlib import Path

import pytest

from hydra_node.datasets import audio
from tests.support.annotations import textgrid
from tests.support.gateway import phone_browser
from tests.support.ipfs.datasets import write_files
from tests.support.organizer import organizer_in
from tests.support.recordings import tone

pytestmark = pytest.mark.slow
ERROR = ".field:has(#plan-data) .field-error"


def test_the_question_about_tiers_is_answered_in_a_field(tmp_path: Path) -> None:
    # The part lies beyond the recording, so that the plan ends before it needs a model.
    grid = textgrid({"Lingala": [(5, 7, "mbote")], "Mboshi": [(5, 7, "wá ngá")]})
    folder = write_files(tmp_path / "archive", {"story.wav": audio.encode(tone(seconds=3)), "story.TextGrid": grid})
    with phone_browser() as browser, organizer_in(browser, tmp_path / "home") as organizer:
        organizer.go("Train")
        form = organizer.page.locator("#plan")
        form.get_by_label("Files", exact=True).set_input_files(list(folder.iterdir()))
        organizer.press("Make a plan")
        question = organizer.sees(ERROR, "set “Tiers with the transcripts” to the name of the tier").inner_text()
        assert "'Mboshi' begins 'wá ngá'" in question and str(tmp_path) not in question
        form.get_by_label("Tiers with the transcripts").fill("Mboshi")
        organizer.press("Make a plan")
        organizer.sees(ERROR, "no part from 5 s to 7 s")

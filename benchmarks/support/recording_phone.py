"""A scripted speaker, who joins a host's page and sends recordings as a browser would."""

import asyncio
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from harness.scripted_person import POLL_SECONDS, PageRefusedError, ScriptedPerson, encode_upload
from hydra_node.datasets.audio import Clip

CLIPS_AT_ONCE = 5


def encode_recordings(campaign: Mapping[str, Any], prompts: Sequence[int], record: Callable[[], Clip]) -> bytes:
    """Return an upload with a clip for each prompt. The speaker leaves all other fields, such as age, empty."""
    [audio] = (each["name"] for each in campaign["columns"] if each["kind"] == "audio")
    return encode_upload(campaign, [{audio: record()} for _ in prompts], prompts)


@dataclass
class RecordingPhone:
    """One person's browser.

    Attributes:
        link: The person's own link.
        campaign: The campaign's number.
        record: Returns the person's next clip.
        clips_at_once: How many clips the person sends in one submission.
        submissions: The page's ID of each submission that it has accepted.
        uploads: For each submission, the monotonic time at which its upload began and the seconds until "Thank you".
    """

    link: str
    campaign: int
    record: Callable[[], Clip]
    clips_at_once: int = CLIPS_AT_ONCE
    submissions: list[str] = field(default_factory=list)
    uploads: list[tuple[float, float]] = field(default_factory=list)

    async def contribute(self, clips: int) -> None:
        """Open the page, and send so many clips. Return when the validator may fetch the last ones."""
        async with ScriptedPerson.opening(self.link) as person:
            campaign = await person.wait_for_campaign(self.campaign)
            answered: list[int] = []
            while len(answered) < clips:
                prompts = await person.prompts(self.campaign, min(self.clips_at_once, clips - len(answered)), answered)
                if not prompts:
                    raise PageRefusedError("the campaign has no sentence left for this speaker")
                body = encode_recordings(campaign, prompts, self.record)
                began = time.monotonic()
                self.submissions.append((await person.submit(campaign, body))["id"])
                self.uploads.append((began, time.monotonic() - began))
                answered += prompts
                await asyncio.sleep(POLL_SECONDS)
                await person.poll_until(self.campaign, self.submissions[-1], "committed", "revealed")
            await person.poll_until(self.campaign, self.submissions[-1], "revealed")

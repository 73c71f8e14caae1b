"""The scripted phones of `benchmarks.story`, which runs this module on a computer in the host's room.

    python -m benchmarks.support.speakers record LINK FIELDWORK NOTES [--people 30]
    python -m benchmarks.support.speakers listen NOTES [--clips 20]
    python -m benchmarks.support.speakers correct FIELDWORK NOTES

In the first command, scripted people join with the class's LINK, and answer each sentence that the page gives them
with its recording from the folder FIELDWORK. A tenth of the recordings is spoiled. In the second, each person listens
to some clips. In the third, some of them correct the drafts of the untranscribed recording.
The file NOTES holds a `Notes` document, which the first command adds to and the others read.
"""

import argparse
import asyncio
import base64
import json
import math
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import msgspec
import numpy as np

from benchmarks.recording_quality import SPOILED, Spoiling, SpokenClip, spoil
from benchmarks.support.fieldwork import Fieldwork, sentence_key
from benchmarks.support.recording_phone import CLIPS_AT_ONCE, encode_recordings
from harness.scripted_person import ScriptedPerson, playing_seconds
from hydra_node.datasets import audio

CAMPAIGN = 1
WRITERS = 5
LISTENER_ERROR = 0.05
"""The share of a listener's votes that are wrong, in either direction."""
REASONS = {
    Spoiling.WRONG_SENTENCE: "wrong_words",
    Spoiling.CUT_OFF: "cut_off",
    Spoiling.SILENCE: "hard_to_hear",
    Spoiling.CLIPPING: "hard_to_hear",
    Spoiling.NOISE: "hard_to_hear",
}


class Notes(msgspec.Struct):
    """The scripted people's `links`, the `sentences` that have been recorded, and the fault of each `spoiled` one."""

    links: list[str] = []
    sentences: set[str] = set()
    spoiled: dict[str, Spoiling] = {}


def sentence_in(cells: Sequence[Mapping[str, str]]) -> str:
    """Return the sentence among the cells that the page shows for a prompt or a clip."""
    [text] = (cell["text"] for cell in cells if "text" in cell)
    return sentence_key(text)


@dataclass
class RecordingSession:
    """People who share one set of `recordings`, which holds a file for each sentence."""

    recordings: Mapping[str, Path]
    random: np.random.Generator
    notes: Notes
    _taken: list[int] = field(default_factory=list)
    _turn: asyncio.Lock = field(default_factory=asyncio.Lock)

    def say(self, sentence: str) -> audio.Clip:
        """Return the recording of a sentence or, one time in ten, a spoiled one."""
        if self.random.random() >= SPOILED:
            return self._read(sentence)
        fault = list(Spoiling)[self.random.integers(len(Spoiling))]
        self.notes.spoiled[sentence] = fault
        spoiled = spoil(fault, SpokenClip(self._read(sentence), sentence, ""), list(self.recordings), self.random)
        # The page decides which sentence a clip has, so a wrong sentence takes the sound of another one.
        return spoiled.clip if spoiled.text == sentence else self._read(spoiled.text)

    def _read(self, sentence: str) -> audio.Clip:
        return audio.decode(self.recordings[sentence].read_bytes())

    async def _next_prompts(self, person: ScriptedPerson, count: int) -> list[dict[str, Any]]:
        # Each sentence has one recording, which a second person could only copy. So people skip what others have read.
        async with self._turn:
            skipped = json.dumps(self._taken).encode()
            offered = await person.ask(f"/data/campaigns/{CAMPAIGN}/prompts", skipped, count=count)
            self._taken += [each["index"] for each in offered]
            unread = [each for each in offered if sentence_in(each["cells"]) not in self.notes.sentences]
            self.notes.sentences.update(sentence_in(each["cells"]) for each in unread)
        return unread

    async def contribute(self, link: str, clips: int) -> None:
        """Let the person with this `link` send up to so many `clips`, and wait until the validator may fetch them."""
        async with ScriptedPerson.opening(link) as person:
            campaign = await person.wait_for_campaign(CAMPAIGN)
            while clips and (prompts := await self._next_prompts(person, min(clips, CLIPS_AT_ONCE))):
                spoken = iter([self.say(sentence_in(each["cells"])) for each in prompts])
                body = encode_recordings(campaign, [each["index"] for each in prompts], spoken.__next__)
                submission = await person.submit(campaign, body)
                await person.poll_until(CAMPAIGN, submission["id"], "revealed")
                clips -= len(prompts)


async def record(link: str, recordings: Mapping[str, Path], people: int, notes: Notes) -> None:
    """Let some `people` join with the class's `link`, and share the `recordings` of the sentences equally."""
    session = RecordingSession(recordings, np.random.default_rng(0), notes)
    for number in range(1, people + 1):
        async with ScriptedPerson.opening(link, f"Speaker {number}") as person:
            session.notes.links.append(person.link)
    share = math.ceil(len(recordings) / people)
    await asyncio.gather(*(session.contribute(each, share) for each in session.notes.links))


async def listen(link: str, clips: int, notes: Notes, random: np.random.Generator) -> Counter[str]:
    """Let the person with this `link` vote on up to so many `clips`, and count the verdicts.

    A script cannot hear. It looks up whether a clip is spoiled, and errs as often as `LISTENER_ERROR` says.
    """
    verdicts = Counter[str]()
    async with ScriptedPerson.opening(link) as person:

        async def ask(action: str, **fields: str) -> Any:
            return await person.ask(
                "/listening", json.dumps({"action": action, "campaign": CAMPAIGN, **fields}).encode()
            )

        while verdicts.total() < clips and (clip := await ask("listen")):
            fault = notes.spoiled.get(sentence_in(clip["cells"]))
            verdict = REASONS[fault] if fault else "keep"
            if random.random() < LISTENER_ERROR:
                verdict = "keep" if fault else "other"
            await asyncio.sleep(playing_seconds(clip["cells"]))
            await ask("vote", ticket=clip["ticket"], verdict=verdict)
            verdicts[verdict] += 1
    return verdicts


async def listen_together(notes: Notes, clips: int) -> Counter[str]:
    listeners = (listen(link, clips, notes, np.random.default_rng(number)) for number, link in enumerate(notes.links))
    return sum(await asyncio.gather(*listeners), Counter[str]())


async def correct(link: str, fieldwork: Fieldwork) -> None:
    """Let the person with this `link` write the corpus's text for each part, until no more drafts come."""
    async with ScriptedPerson.opening(link) as person:

        async def ask(action: str, **fields: str | int | None) -> Any:
            return await person.ask("/texts", json.dumps({"action": action, **fields}).encode())

        [number] = (each["number"] for each in (await ask("status"))["collections"])
        checked_in_a_row = 0  # now and then, the page gives such a part although others wait
        while checked_in_a_row < 2 and (part := await ask("next", collection=number)):
            sound = base64.b64decode(part["clip"])
            await asyncio.sleep(len(audio.from_bytes(sound)) / audio.SAMPLE_RATE)  # the page takes no earlier answer
            await ask("write", collection=number, ticket=part["ticket"], text=fieldwork.said_in(sound))
            checked_in_a_row = 0 if part["is_draft"] else checked_in_a_row + 1


async def correct_together(notes: Notes, fieldwork: Fieldwork) -> None:
    await asyncio.gather(*(correct(link, fieldwork) for link in notes.links[:WRITERS]))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    commands = parser.add_subparsers(dest="command", required=True)
    recording = commands.add_parser("record")
    recording.add_argument("link")
    recording.add_argument("fieldwork", type=Path)
    recording.add_argument("notes", type=Path)
    recording.add_argument("--people", type=int, default=30)
    listening = commands.add_parser("listen")
    listening.add_argument("notes", type=Path)
    listening.add_argument("--clips", type=int, default=20)
    correcting = commands.add_parser("correct")
    correcting.add_argument("fieldwork", type=Path)
    correcting.add_argument("notes", type=Path)
    options = parser.parse_args()
    notes = msgspec.json.decode(options.notes.read_bytes(), type=Notes)
    if options.command == "record":
        asyncio.run(record(options.link, Fieldwork(options.fieldwork).recordings_by_sentence(), options.people, notes))
        options.notes.write_bytes(msgspec.json.encode(notes))
    elif options.command == "correct":
        asyncio.run(correct_together(notes, Fieldwork(options.fieldwork)))
    else:
        verdicts = asyncio.run(listen_together(notes, options.clips))
        print(json.dumps({"event": "listened", "votes": verdicts.total(), "verdicts": verdicts}))


if __name__ == "__main__":
    main()

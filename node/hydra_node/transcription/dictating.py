"""The process that runs a shared model for people who dictate: `python -m hydra_node.transcription.dictating MODEL`.

It reads clips from its standard input, and answers each with a line of JSON. It writes no file and no log, so what
people dictate is kept nowhere. It ends with its input, which gives the model's memory back.
"""

import json
import os
import struct
import sys
from pathlib import Path

LENGTH = struct.Struct("<I")
"""What precedes the samples of each clip: the number of their bytes."""


def main() -> None:
    """Transcribe clips with the exported speech model whose folder is the first argument, until the input ends."""
    with os.fdopen(os.dup(sys.stdout.fileno()), "w", encoding="ascii") as answers:
        os.dup2(sys.stderr.fileno(), sys.stdout.fileno())  # so that no library's message passes for an answer
        from hydra_node.datasets import audio
        from hydra_node.models.speech.recognizers import load_drafter
        from hydra_node.transcription.collecting import hear_clip

        drafter = load_drafter(Path(sys.argv[1]))
        while header := sys.stdin.buffer.read(LENGTH.size):
            clip = audio.from_bytes(sys.stdin.buffer.read(*LENGTH.unpack(header)))
            print(json.dumps(hear_clip(drafter, clip).text), file=answers, flush=True)


if __name__ == "__main__":
    main()

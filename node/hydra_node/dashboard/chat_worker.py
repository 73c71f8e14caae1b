"""The process that holds a language model for the dashboard's `chat`.

It reads one chat on each line, as a JSON list of messages. It answers with lines of JSON objects: any `note`, each
piece of `text`, and then `is_done`. After a line with an `error`, it ends.
"""

import os
import sys
from pathlib import Path
from typing import BinaryIO

import msgspec

from hydra_node.client.client import Client
from hydra_node.dashboard.actions import output_lock
from hydra_node.errors import HydraError
from hydra_node.system import extras, logs, processes
from hydra_node.system.sandbox.device_names import own_device


def serve(task: Path, export: Path, chats: BinaryIO, lines: BinaryIO) -> None:
    """Load the `export` that the task in the folder `task` has prepared, and answer `chats` until they end."""

    def send(**fields: object) -> None:
        lines.write(msgspec.json.encode(fields) + b"\n")
        lines.flush()

    try:
        with extras.explain_missing_imports():
            from hydra_node.compute.pretrained import translate_library_errors
            from hydra_node.models.huggingface.generation import Writer

        own_device.set(lambda: Client().session.device)
        with output_lock(task):
            chatbot = Writer.load(export).chatbot
        for line in chats:
            messages = msgspec.json.decode(line)
            with translate_library_errors("write an answer"):
                kept = chatbot.recent(messages)
                if not kept:
                    send(note="That is too long for this model.")
                elif chatbot.has_turns and len(kept) < len(messages):
                    send(note="The chat is long, so the model no longer reads its start.")
                if kept:
                    chatbot.predict(kept, lambda text: send(text=text))
            send(is_done=True)
    except HydraError as error:
        send(error=str(error))


if __name__ == "__main__":
    processes.end_with_parent(int(sys.argv[3]))
    logs.configure("warning", sys.stderr)
    os.environ["HF_HUB_OFFLINE"] = "1"  # the model's config could otherwise make transformers download code
    output, sys.stdout = sys.stdout, sys.stderr  # whatever a library prints must not pass for an answer
    serve(Path(sys.argv[1]), Path(sys.argv[2]), sys.stdin.buffer, output.buffer)

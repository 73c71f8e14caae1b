"""Run a program, and count its asyncio tasks on request: `python -P watched_process.py MAILBOX MODULE ARGUMENTS...`.

A file named `question` in the folder MAILBOX is replaced by one named `answer`. Files also reach a process under Wine.
Without `-P`, this folder's modules would hide those of the standard library.
"""

import asyncio
import gc
import runpy
import sys
import threading
import time
from pathlib import Path


def answer_questions(mailbox: Path) -> None:
    while True:
        time.sleep(0.2)
        question = mailbox / "question"
        if question.exists():
            # Also finished tasks that something still refers to, but not those that only await the collector.
            gc.collect()
            tasks = sum(issubclass(type(each), asyncio.Task) for each in gc.get_objects())
            question.write_text(str(tasks), encoding="ascii")
            question.rename(mailbox / "answer")


if __name__ == "__main__":
    folder, *sys.argv = sys.argv[1:]
    threading.Thread(target=answer_questions, args=(Path(folder),), daemon=True).start()
    runpy.run_module(sys.argv[0], run_name="__main__")

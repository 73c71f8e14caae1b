"""Chat with an exported language model. An export's `predict.py` holds a copy, so nothing here imports from Hydra."""

import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import torch
from transformers import TextStreamer


def print_piece(text: str) -> None:
    sys.stdout.write(text)
    sys.stdout.flush()


class Chatbot:
    """A language model that reads a prompt as it did in training: as a "chat", as a "line", or as "plain" text.

    A translator has an `instruction`, which is put before each text that lacks it.
    """

    def __init__(self, model: Any, tokenizer: Any, prompt_format: str, instruction: str = "") -> None:
        self.model, self.tokenizer, self.prompt_format, self.instruction = model, tokenizer, prompt_format, instruction
        self.has_turns = prompt_format == "chat" and not instruction  # any other model has learned single texts

    def encode(self, prompt: Any, tools: Any = None) -> Any:
        """Return the token IDs (1, length) that precede the answer to a text or to a list of messages."""
        *earlier, last = [{"role": "user", "content": prompt}] if isinstance(prompt, str) else prompt
        messages = [*earlier, last | {"content": self.instruction + last["content"].removeprefix(self.instruction)}]
        if self.prompt_format == "chat":
            options = {"tools": tools, "add_generation_prompt": True, "return_tensors": "pt"}
            return self.tokenizer.apply_chat_template(messages, **options).input_ids
        text = "\n\n".join(each["content"] for each in messages if each["content"])
        if self.prompt_format == "line" and not text[-1:].isspace():
            text += "\n"
        ids = self.tokenizer(text, return_tensors="pt").input_ids
        return ids[:, :-1] if ids[0, -1:].tolist() == [self.tokenizer.eos_token_id] else ids

    def predict(self, prompt: Any, show: Callable[[str], None] | None = None) -> str:
        """Return the answer to a text or to a list of messages. `show` receives its pieces as they are written."""
        ids = self.encode(prompt).to(self.model.device)
        streamer: Any = None
        if show and (self.model.generation_config.num_beams or 1) == 1:
            streamer = TextStreamer(self.tokenizer, skip_prompt=True, skip_special_tokens=True)
            streamer.on_finalized_text = lambda text, **_: show(text)
        tokens = self.model.generate(input_ids=ids, attention_mask=torch.ones_like(ids), streamer=streamer)
        answer: str = self.tokenizer.decode(tokens[0, ids.shape[1] :], skip_special_tokens=True)
        if show and not streamer:
            show(answer)
        return answer

    def recent(self, messages: list[Any]) -> list[Any]:
        """Return the latest turns of a chat, as far as they leave room for an answer, or [] if the last does not."""
        settings = self.model.generation_config
        capacity = self.tokenizer.init_kwargs.get("base_model_max_length", self.tokenizer.model_max_length)
        room = capacity - (settings.max_new_tokens or capacity // 4)
        kept = messages if self.has_turns else messages[-1:]
        while kept and self.encode(kept).shape[1] > room:
            kept = kept[2:]
        return kept

    def talk(self) -> None:
        """Chat in the terminal, until Ctrl-C or the end of the input."""
        messages: list[Any] = []
        with suppress(EOFError, KeyboardInterrupt):
            while True:
                if not (text := input("> ").strip()):
                    continue
                kept = self.recent([*messages, {"role": "user", "content": text}])
                if not kept:
                    sys.stderr.write("(that is too long for this model)\n")
                    continue
                if self.has_turns and len(kept) <= len(messages):
                    sys.stderr.write("(the chat is long, so the model no longer reads its start)\n")
                messages = [*kept, {"role": "assistant", "content": self.predict(kept, print_piece)}]
                print_piece("\n")

"""Write the `Modelfile` with which Ollama imports an exported language model, and the card's section on using it.

Left to itself, Ollama takes the most similar of its own chat templates, or none, and samples with its own settings.
The file therefore has the export's template in Ollama's language, with its stop tokens and its settings.
"""

import json
import re
from pathlib import Path
from typing import Any

from hydra_node.datasets import languages
from hydra_node.models.huggingface.chat_layout import ChatLayout, find_layout
from hydra_node.models.recipe import PromptFormat, TransformersRecipe

MODELFILE = "Modelfile"
_IMPORTED = {("LlamaForCausalLM", False), ("Qwen2ForCausalLM", False), ("Gemma3ForCausalLM", True)}
"""The architectures whose safetensors Ollama imports faithfully, and whether it needs a SentencePiece file for that.

Others go through GGUF. Ollama 0.24 also imports Gemma 2, but then puts a space after each of its special tokens.
"""
_IMPORTED_ROTATIONS = ("default", "llama3")
_GGUF = "model.gguf"
_STOP = re.compile(r"[!#-~\u00a1-\uffff]+")  # a parameter has no escapes
_LAST_TEXT = '{{ $text := "" }}{{ range .Messages }}{{ if eq .Role "user" }}{{ $text = .Content }}{{ end }}{{ end }}'
# From these tags, Ollama learns to keep a model's reasoning out of its answer, and so out of later prompts.
_REASONING_TAGS = "{{ if false }}<think>{{ .Thinking }}</think>{{ end }}"

_LLAMA_CPP = f"""
### llama.cpp
If [llama.cpp](https://github.com/ggml-org/llama.cpp) supports the base model, convert this folder with the script in
its repository:
```sh
python LLAMA.CPP/convert_hf_to_gguf.py . --outfile {_GGUF}
{{command}} --model {_GGUF}{{options}}
```
"""
_OLLAMA = f"""
### Ollama
{{introduction}}
```sh
ollama create my-model
ollama run my-model
```
The `{MODELFILE}` has the prompt format, the stop tokens and the sampling of `predict.py`, for texts without tools.
"""


def write_modelfile(folder: Path, recipe: TransformersRecipe) -> None:
    """Add a Modelfile to a language model's export whose files are trusted, unless its template cannot be translated.

    The export's other files also get what Ollama and llama.cpp read, but transformers 5 no longer writes.
    """
    from hydra_node.models.huggingface.tasks.text import load_tokenizer  # importing transformers takes seconds

    tokenizer = load_tokenizer(folder)
    config, generation = (_read(folder / name) for name in ("config.json", "generation_config.json"))
    rotary = _rotary_settings(config)
    _extend(folder / "config.json", rotary)
    if has_pieces := (folder / "tokenizer.model").is_file():
        # Without this list, llama.cpp takes the marks of a chat for ordinary text.
        added = {token: each.__getstate__() for token, each in tokenizer.added_tokens_decoder.items()}
        _extend(folder / "tokenizer_config.json", {"added_tokens_decoder": added})
    rotation = rotary.get("rope_scaling", {}).get("rope_type", "default")
    is_imported = (config["architectures"][0], has_pieces) in _IMPORTED and rotation in _IMPORTED_ROTATIONS
    starts = tokenizer("a").input_ids[:1] == [tokenizer.bos_token_id]
    # Ollama goes by this setting alone, and llama.cpp's converter also looks at what the tokenizer does.
    adds_start = _read(folder / "tokenizer_config.json").get("add_bos_token", starts and not is_imported)
    layout = find_layout(tokenizer)
    if recipe.prompt_format is not PromptFormat.CHAT:
        ending = "\n" if recipe.prompt_format is PromptFormat.LINE else ""
        layout = ChatLayout(tokenizer.bos_token if starts else "", "", "", ending, None, forgets_reasoning=False)
    if layout is None:
        return
    instruction = languages.instruction(recipe.columns)
    has_turns = recipe.prompt_format is PromptFormat.CHAT and not instruction
    template = _template(layout, (tokenizer.bos_token or "") if adds_start else "", instruction, has_turns=has_turns)
    lines = [f"FROM {'.' if is_imported else f'./{_GGUF}'}", f'TEMPLATE """{template}"""']
    lines += [f"PARAMETER {name} {value}" for name, value in _parameters(tokenizer, generation)]
    (folder / MODELFILE).write_text("\n".join(lines) + "\n", encoding="utf-8", newline="\n")


def describe_runtimes(folder: Path, recipe: TransformersRecipe) -> str:
    """Return the Markdown sections of a language model's card on llama.cpp and, if it has a Modelfile, on Ollama."""
    is_chat = recipe.prompt_format is PromptFormat.CHAT
    options = (
        "" if is_chat else ' --prompt "TEXT\\n"' if recipe.prompt_format is PromptFormat.LINE else " --prompt TEXT"
    )
    llama_cpp = _LLAMA_CPP.format(command="llama-cli" if is_chat else "llama-completion -no-cnv", options=options)
    if instruction := languages.instruction(recipe.columns):
        llama_cpp += f"There, begin each text with `{instruction.strip()}` and an empty line.\n"
    if not (folder / MODELFILE).is_file():
        return llama_cpp
    if _GGUF in (folder / MODELFILE).read_text(encoding="utf-8").partition("\n")[0]:
        introduction = (
            f"[Ollama](https://ollama.com) needs this architecture as `{_GGUF}`. Convert it as above, and then run:"
        )
        return llama_cpp + _OLLAMA.format(introduction=introduction)
    return _OLLAMA.format(introduction="With [Ollama](https://ollama.com), run this in the model's folder:") + llama_cpp


def _read(file: Path) -> dict[str, Any]:
    return dict(json.loads(file.read_bytes()))


def _extend(file: Path, settings: dict[str, Any]) -> None:
    file.write_text(json.dumps(_read(file) | settings, indent=2), encoding="utf-8", newline="\n")


def _template(layout: ChatLayout, added_start: str, instruction: str, *, has_turns: bool) -> str:
    """Return a layout as a template of Go's text/template, without the `added_start` that Ollama puts before it."""
    opening = layout.opening.removeprefix(added_start)
    before, after = layout.around_system or (opening, "\n\n")
    system = f"{_literal(before.removeprefix(added_start))}{{{{ .System }}}}{_literal(after)}"
    start = f"{{{{ if .System }}}}{system}{{{{ else }}}}{_literal(opening)}{{{{ end }}}}"
    if not has_turns:
        return f"{_LAST_TEXT}{start}{_literal(instruction)}{{{{ $text }}}}{_literal(layout.closing)}"
    turns = (
        "{{ $later := false }}{{ range .Messages }}",
        '{{ if eq .Role "user" }}{{ if $later }}'
        + _literal(layout.to_user)
        + "{{ end }}{{ .Content }}{{ $later = true }}",
        '{{ else if and $later (eq .Role "assistant") }}' + _literal(layout.to_assistant),
        _REASONING_TAGS if layout.forgets_reasoning else "",
        "{{ .Content }}{{ end }}{{ end }}",
    )
    return start + "".join(turns) + _literal(layout.closing)


def _literal(text: str) -> str:
    """Return the action that prints a text. Whatever could end the action or the Modelfile's value is escaped."""
    plain = (each if " " <= each <= "~" and each not in '"\\' else f"\\U{ord(each):08x}" for each in text)
    escaped = "".join(plain).replace("\\U0000000a", "\\n")
    return f'{{{{ "{escaped}" }}}}' if text else ""


def _parameters(tokenizer: Any, generation: dict[str, Any]) -> list[tuple[str, object]]:
    ids = generation.get("eos_token_id", [])
    stops = [tokenizer.decode([each]) for each in (ids if isinstance(ids, list) else [ids])]
    settings: dict[str, float] = {"temperature": 0}
    if generation.get("do_sample"):  # with the defaults of transformers
        defaults = {"temperature": 1.0, "top_k": 50, "top_p": 1.0, "min_p": 0.0}
        settings = {name: type(value)(generation.get(name, value)) for name, value in defaults.items()}
    settings |= {
        "repeat_penalty": 1,
        "num_predict": int(generation.get("max_new_tokens") or tokenizer.model_max_length),
    }
    return [*(("stop", f'"{each}"') for each in stops if _STOP.fullmatch(each)), *settings.items()]


def _rotary_settings(config: dict[str, Any]) -> dict[str, Any]:
    """Return `rope_parameters` under the names of transformers 4. Without those, Ollama silently takes defaults."""
    rotary = config.get("rope_parameters") or {}
    settings = {}
    if "sliding_attention" in rotary:
        settings["rope_local_base_freq"] = rotary["sliding_attention"].get("rope_theta")
    rotary = rotary.get("full_attention", rotary)
    settings["rope_theta"] = rotary.get("rope_theta")
    if rotary.get("rope_type", "default") != "default":
        settings["rope_scaling"] = rotary
    return {name: value for name, value in settings.items() if value}

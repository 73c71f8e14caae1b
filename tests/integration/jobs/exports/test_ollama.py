"""A real Ollama imports an export, and reads and answers a chat as `predict.py` does.

These tests need `ollama` on the PATH, which conda-forge has. Give it an environment of its own, since it crashes
with the libraries of that channel's llama.cpp.
"""

import io
import json
import os
import runpy
import shutil
import socket
import subprocess
import sys

import pytest
import requests
import sentencepiece
import tokenizers
import torch
import transformers

from hydra_node import Client, Config, JobRequest, TrainingOptions
from hydra_node.datasets.columns import Column
from hydra_node.datasets.languages import instruction
from hydra_node.models.exported.chatting import Chatbot
from hydra_node.models.huggingface.modelfile import describe_runtimes, write_modelfile
from hydra_node.models.recipe import CHAT_MODEL, PromptFormat, Task, TransformersRecipe
from hydra_node.system import processes
from tests.support.training.chat_templates import TEMPLATES

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not shutil.which("ollama"), reason="needs ollama")]

CHAT = [
    {"role": "user", "content": "when does the boat sail"},
    {"role": "assistant", "content": "at the next tide"},
    {"role": "user", "content": "and when is that"},
]
MARKS = ["<|im_start|>", "<|im_end|>", "<|start_header_id|>", "<|end_header_id|>", "<|eot_id|>"]
GEMMA_MARKS = ["<start_of_turn>", "<end_of_turn>"]
LLAMA3_ROPE = {"rope_type": "llama3", "factor": 8.0, "low_freq_factor": 1.0, "high_freq_factor": 4.0}
TRANSLATOR = (Column("en", "text", "prompt", language="English"), Column("de", "text", "completion", language="German"))


class Ollama:
    def __init__(self, environment):
        self.environment = environment

    def create(self, folder):
        """Run the card's command."""
        command = ["ollama", "create", "my-model"]
        done = subprocess.run(command, cwd=folder, env=self.environment, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr[-500:]

    def post(self, path, **fields):
        url = f"http://{self.environment['OLLAMA_HOST']}/api/{path}"
        response = requests.post(url, json={"model": "my-model", "stream": False, **fields}, timeout=200)
        assert response.ok, response.text
        return response.json()

    def chat(self, messages, **options):
        return self.post("chat", messages=messages, logprobs=True, options={"num_thread": 1, **options})

    def prompt(self, messages):
        rendered = self.post("chat", messages=messages, _debug_render_only=True, options={"num_thread": 1})
        return rendered["_debug_info"]["rendered_template"]

    def stops(self):
        lines = (line.split(maxsplit=1) for line in self.post("show")["parameters"].splitlines())
        return [json.loads(value) for name, value in lines if name == "stop"]


@pytest.fixture(scope="module")
def ollama(tmp_path_factory):
    home = tmp_path_factory.mktemp("ollama")
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = f"127.0.0.1:{free.getsockname()[1]}"
    settings = {"OLLAMA_HOST": address, "OLLAMA_NO_CLOUD": "1", "OLLAMA_MAX_LOADED_MODELS": "1"}
    environment = {"PATH": os.environ["PATH"], "HOME": str(home), "USERPROFILE": str(home), **settings}
    with (home / "log").open("wb") as log:
        server = processes.spawn(["ollama", "serve"], environment, stdout=log, stderr=log)
    try:
        with requests.Session() as session:
            retries = requests.adapters.Retry(total=100, backoff_factor=0.05, backoff_max=0.5)
            session.mount("http://", requests.adapters.HTTPAdapter(max_retries=retries))
            session.get(f"http://{address}/api/version", timeout=60).raise_for_status()
        yield Ollama(environment)
    finally:
        server.terminate()
        server.wait()
        shutil.rmtree(home / ".ollama", ignore_errors=True)


def byte_tokenizer():
    vocabulary = [*sorted(tokenizers.pre_tokenizers.ByteLevel.alphabet()), "th"]
    backend = tokenizers.Tokenizer(tokenizers.models.BPE({each: n for n, each in enumerate(vocabulary)}, [("t", "h")]))
    backend.pre_tokenizer = tokenizers.pre_tokenizers.ByteLevel(add_prefix_space=False)
    backend.decoder = tokenizers.decoders.ByteLevel()
    marks = {"bos_token": "<s>", "eos_token": "</s>", "extra_special_tokens": MARKS}
    return transformers.PreTrainedTokenizerFast(tokenizer_object=backend, add_bos_token=True, **marks)


def gemma_tokenizer(folder):
    model = io.BytesIO()
    ids = {"pad_id": 0, "eos_id": 1, "bos_id": 2, "unk_id": 3, "eos_piece": "<eos>", "bos_piece": "<bos>"}
    sentencepiece.SentencePieceTrainer.train(
        sentence_iterator=iter([each["content"] for each in CHAT]),
        model_writer=model,
        model_type="bpe",
        vocab_size=300,
        byte_fallback=True,
        add_dummy_prefix=False,
        normalization_rule_name="identity",
        user_defined_symbols=GEMMA_MARKS,
        minloglevel=2,
        **ids,
    )
    (folder / "tokenizer.model").write_bytes(model.getvalue())
    return transformers.GemmaTokenizer.from_pretrained(folder, add_bos_token=True)


def tiny_export(folder, kind, family, recipe, **config):
    """Write a random model in which the rotary settings matter, and return the chatbot of its `predict.py`."""
    tokenizer = gemma_tokenizer(folder) if "gemma" in kind else byte_tokenizer()
    tokenizer.chat_template = TEMPLATES.get(family)
    sizes = {"hidden_size": 64, "intermediate_size": 128, "num_hidden_layers": 2, "head_dim": 32}
    sizes |= {"num_attention_heads": 2, "num_key_value_heads": 1, "max_position_embeddings": 512}
    ids = {"vocab_size": len(tokenizer), "bos_token_id": tokenizer.bos_token_id, "pad_token_id": None}
    end = {"llama3": "<|eot_id|>", "qwen2": "<|im_end|>", "qwen3": "<|im_end|>"}.get(family, tokenizer.eos_token)
    ids["eos_token_id"] = tokenizer.convert_tokens_to_ids(GEMMA_MARKS[1] if "gemma" in kind else end)
    settings = transformers.AutoConfig.for_model(kind, initializer_range=0.2, **sizes | ids | config)
    torch.manual_seed(0)
    model = transformers.AutoModelForCausalLM.from_config(settings)
    if not settings.tie_word_embeddings:  # Ollama drops a token that is no whole character
        model.lm_head.weight.data[[not tokenizer.decode([n]).isalpha() for n in range(len(tokenizer))]] = 0
    model.to(torch.bfloat16).save_pretrained(folder)
    tokenizer.model_max_length = 256
    tokenizer.save_pretrained(folder)
    write_modelfile(folder, recipe)
    model = transformers.AutoModelForCausalLM.from_pretrained(folder, dtype="float32")
    assert model.config.rope_parameters.items() >= settings.rope_parameters.items()
    return Chatbot(model, tokenizer, recipe.prompt_format, instruction(recipe.columns))


def assert_reads_alike(ollama, chatbot, messages):
    """Check that Ollama gives a chat the same text, as many tokens, and the same chance of the likeliest next one."""
    ids = chatbot.encode(messages if chatbot.has_turns else messages[-1:])
    start = chatbot.tokenizer.bos_token
    assert ollama.prompt(messages).removeprefix(start) == chatbot.tokenizer.decode(ids[0]).removeprefix(start)
    answered = ollama.chat(messages, num_predict=4)
    assert answered["prompt_eval_count"] == ids.shape[1]
    expected = chatbot.model(ids).logits[0, -1].log_softmax(0).max().item()
    # In bfloat16, torch itself differs by up to 0.05. Wrong rotary settings differ by 0.4 and more.
    assert answered["logprobs"][0]["logprob"] == pytest.approx(expected, abs=0.1)


@pytest.mark.parametrize(
    ("kind", "family", "config"),
    [
        (
            "llama",
            "llama3",
            {"rope_parameters": {"rope_theta": 5e5, "original_max_position_embeddings": 64, **LLAMA3_ROPE}},
        ),
        ("llama", "plain", {"rope_parameters": {"rope_theta": 100.0}}),
        ("llama", "qwen3", {}),
        ("qwen2", "qwen2", {"rope_parameters": {"rope_theta": 1e6}}),
        ("gemma3_text", "gemma2", {"query_pre_attn_scalar": 32}),
        ("gemma3_text", "gemma3", {"query_pre_attn_scalar": 32, "num_hidden_layers": 6}),
    ],
)
def test_other_templates_and_architectures(ollama, tmp_path, kind, family, config):
    recipe = TransformersRecipe(Task.CAUSAL_LM, prompt_format=PromptFormat.CHAT)
    chatbot = tiny_export(tmp_path, kind, family, recipe, **config)
    ollama.create(tmp_path)
    assert ollama.stops() == [chatbot.tokenizer.decode(chatbot.model.generation_config.eos_token_id)]
    assert ("thinking" in ollama.post("show")["capabilities"]) == (family == "qwen3")
    assert_reads_alike(ollama, chatbot, CHAT)
    if family != "gemma2":
        assert_reads_alike(ollama, chatbot, [{"role": "system", "content": "be brief"}, *CHAT])


@pytest.mark.parametrize(("family", "prompt_format"), [("qwen2", PromptFormat.CHAT), (None, PromptFormat.LINE)])
def test_a_translator_gets_its_instruction_and_only_the_last_text(ollama, tmp_path, family, prompt_format):
    recipe = TransformersRecipe(Task.CAUSAL_LM, columns=TRANSLATOR, prompt_format=prompt_format)
    chatbot = tiny_export(tmp_path, "llama", family, recipe)
    ollama.create(tmp_path)
    assert_reads_alike(ollama, chatbot, CHAT)


def test_the_card_promises_no_import_that_would_fail(tmp_path):
    recipe = TransformersRecipe(Task.CAUSAL_LM, prompt_format=PromptFormat.CHAT)
    assert "Ollama" not in describe_runtimes(tmp_path, recipe)
    tokenizer = tiny_export(tmp_path, "gemma2", "gemma2", recipe).tokenizer
    added = json.loads((tmp_path / "tokenizer_config.json").read_bytes())["added_tokens_decoder"]  # for llama.cpp
    assert set(GEMMA_MARKS) <= {each["content"] for each in added.values()}
    text = f"{GEMMA_MARKS[0]}the tide"
    assert transformers.AutoTokenizer.from_pretrained(tmp_path)(text) == tokenizer(text)
    assert (tmp_path / "Modelfile").read_text().startswith("FROM ./model.gguf\n")
    section = describe_runtimes(tmp_path, recipe)
    assert section.index("convert_hf_to_gguf.py") < section.index("ollama create")


def test_a_fine_tuned_smollm2_answers_two_turns_as_its_script_does(ollama, tmp_path, monkeypatch):
    rows = [{"question": f"What is {n} and one?", "answer": f"It is {n + 1}."} for n in range(12)]
    (tmp_path / "rows.json").write_text(json.dumps(rows))
    training = TrainingOptions(steps=2, batch=2, validation_split=0)
    out = tmp_path / "out"
    request = JobRequest(model=CHAT_MODEL, data=tmp_path / "rows.json", training=training)
    Client(Config(home=tmp_path / "home")).train_locally(request, out)
    ollama.create(out)

    questions = ["What is the capital of France? Answer in one sentence.", "And of Italy?"]
    monkeypatch.setattr(sys, "argv", ["predict.py", "--chat"])
    monkeypatch.setattr(sys, "stdin", io.StringIO("\n".join(questions)))
    monkeypatch.setattr(sys, "stdout", printed := io.StringIO())
    chatbot = runpy.run_path(str(out / "predict.py"))["chatbot"]
    monkeypatch.undo()
    answers = [each.strip() for each in printed.getvalue().split("> ")[1:3]]
    assert "Paris" in answers[0] and "capital" in answers[1]  # which only the first turn has mentioned

    messages = []
    for question, answer in zip(questions, answers, strict=True):
        messages.append({"role": "user", "content": question})
        assert ollama.prompt(messages) == chatbot.tokenizer.decode(chatbot.encode(messages)[0])
        answered = ollama.chat(messages)
        assert (answered["message"]["content"], answered["done_reason"]) == (answer, "stop")
        messages.append(answered["message"])
    assert ollama.stops() == ["<|im_end|>"] == [chatbot.tokenizer.decode(chatbot.model.generation_config.eos_token_id)]

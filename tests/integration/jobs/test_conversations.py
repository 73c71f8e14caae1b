"""From a file of texts or conversations to the tokens and targets that transformers' templates give."""

import json
from itertools import compress

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import torch
import transformers
from tokenizers.processors import TemplateProcessing

from harness.planning import store_program
from harness.single_process import evaluate, train_single
from hydra_node.compute.inputs import open_program, open_samples
from hydra_node.datasets import exporting, importing, sharded
from hydra_node.datasets.readers import ReadOptions
from hydra_node.errors import HydraError
from hydra_node.models import saving
from hydra_node.models.compiler import draft_model
from hydra_node.models.options import TrainingOptions
from tests.support.training.pretrained import CHAT_TEMPLATE, save_model

# Each template marks its responses with [[ and ]], which become generation tags or nothing.
CALLS = "{% for c in m.tool_calls or [] %}{{ c.function | tojson }}{% endfor %}"
HEADERS = (
    "{{ bos_token }}{{ tools | tojson if tools }}{% for m in messages %}<turn>{{ m.role }}:"
    "{% if m.role == 'assistant' %}[[{{ m.reasoning_content }}{{ m.content | trim }}" + CALLS + ""
    "{{ '<wait>' if m.tool_calls else '<end>' }}]]{% else %}{{ m.content }}<end>{% endif %}{% endfor %}"
    "{{ '<turn>assistant:' if add_generation_prompt }}"
)
BRACKETS = (
    "{{ tools | tojson if tools }}{% for m in messages %}{% if m.role == 'assistant' %}[[ {{ m.content }}" + CALLS + ""
    "{{ eos_token }}]]{% else %}{{ bos_token }}({{ m.content }}){% endif %}{% endfor %}"
)
FORGETS_REASONING = HEADERS.replace("m.reasoning_content", "m.reasoning_content if loop.last")
REWRITES_PROMPT = BRACKETS.replace("({{ m.content }})", "({{ 'Now: ' if loop.last }}{{ m.content }})")
OPENS_REASONING = HEADERS.replace("'<turn>assistant:'", "'<turn>assistant:<think>'")

SCHEMA = {"name": "tide", "parameters": {"type": "object"}}
TOOLS = [{"type": "function", "function": SCHEMA}]
CALL = {"name": "tide", "arguments": {"port": "Cádiz"}}
WRITTEN_CALL = CALL | {"arguments": json.dumps(CALL["arguments"])}


def turn(role, content, **more):
    return {"role": role, "content": content, **more}


CHAT = [turn("system", "Be kind."), turn("user", "Sail?"), turn("assistant", "Later. ")]


def with_call(**fields):
    return [*CHAT[:2], {"role": "assistant", **fields}, turn("tool", "low"), CHAT[2]]


TOOL_USE = with_call(content="", tool_calls=[{"type": "function", "function": CALL}])
SHAREGPT = {"human": "Sail?", "function_call": json.dumps(CALL), "observation": "low", "gpt": "Later. "}
FORMATS = [
    {"messages": with_call(content=None, tool_calls=[{"id": "1", "function": WRITTEN_CALL}]), "tools": TOOLS},
    {"messages": with_call(function_call=WRITTEN_CALL), "functions": [SCHEMA]},
    {"prompt": TOOL_USE[1:2], "completion": TOOL_USE[2:], "system": "Be kind.", "tools": TOOLS},
    {
        "conversations": [{"from": speaker, "value": text} for speaker, text in SHAREGPT.items()],
        "system": "Be kind.",
        "tools": json.dumps([SCHEMA]),
    },
]
REASONING = [
    turn("user", "a?"),
    turn("assistant", "A", reasoning_content="hm,"),
    turn("user", "b?"),
    turn("assistant", "B", thinking="so,"),
]


def tagged(template):
    return template.replace("[[", "{% generation %}").replace("]]", "{% endgeneration %}")


def untagged(template):
    return template.replace("[[", "").replace("]]", "")


class Sponsor:
    """Drafts jobs for a tiny model whose tokenizer adds a BOS token."""

    def __init__(self, ipfs, folder):
        self.ipfs, self.folder, self.notes = ipfs, folder, []

    def save(self, template, adds="<s> $A", **config):
        self.model = save_model("llama", self.folder / "model", vocab_size=400, max_position_embeddings=512, **config)
        (self.model / "chat_template.jinja").unlink(missing_ok=True)
        self.tokenizer = tokenizer = transformers.AutoTokenizer.from_pretrained(self.model, bos_token="<s>")
        tokenizer.add_tokens(["<turn>", "<end>", "<wait>"], special_tokens=True)
        special = [("<s>", tokenizer.bos_token_id), ("</s>", tokenizer.eos_token_id)]
        tokenizer.backend_tokenizer.post_processor = TemplateProcessing(single=adds, special_tokens=special)
        tokenizer.chat_template = template
        tokenizer.save_pretrained(self.model)

    def read(self, file):
        cid = importing.create(self.ipfs, str(file), ReadOptions(), license_name="none", report=print)
        return sharded.open_dataset(self.ipfs, cid)

    def draft(self, rows, **options):
        (self.folder / "rows.json").write_text(json.dumps(rows))
        data = self.read(self.folder / "rows.json")
        return draft_model(self.ipfs, str(self.model), data.cid, TrainingOptions(**options), self.notes.append)

    def samples(self, row):
        """Return the token IDs and the loss mask of each sample of a row."""
        stored = sharded.open_dataset(self.ipfs, self.draft([row]).dataset)
        return [(each["input"].tolist(), (each["label"] >= 0).tolist()) for each in stored]

    def text(self, row):
        [(ids, _)] = self.samples(row)
        return self.tokenizer.decode(ids)

    def targets(self, row):
        return [self.tokenizer.decode(list(compress(*sample))) for sample in self.samples(row)]

    def expected(self, template, messages, tools=None):
        encoded = self.tokenizer.apply_chat_template(
            messages, tools=tools, chat_template=tagged(template), return_assistant_tokens_mask=True
        )
        return encoded["input_ids"], encoded["assistant_masks"]


@pytest.fixture
def sponsor(ipfs, tmp_path):
    return Sponsor(ipfs, tmp_path)


@pytest.mark.parametrize("mark", [tagged, untagged])
@pytest.mark.parametrize(
    "template", [HEADERS, BRACKETS, REWRITES_PROMPT, OPENS_REASONING], ids=["headers", "brackets", "rewrites", "opens"]
)
def test_tokens_and_masks_are_those_of_transformers(sponsor, template, mark):
    sponsor.save(mark(template))
    assert sponsor.samples({"messages": CHAT}) == [sponsor.expected(template, CHAT)]
    assert sponsor.samples(FORMATS[0]) == [sponsor.expected(template, TOOL_USE, TOOLS)]
    assert sponsor.samples({"messages": REASONING}) == [sponsor.expected(template, REASONING)]


@pytest.mark.parametrize("row", FORMATS)
def test_every_format_of_tool_calls_is_trained_or_refused_alike(sponsor, row):
    sponsor.save(CHAT_TEMPLATE)
    with pytest.raises(HydraError, match="leaves out a tool call"):
        sponsor.draft([row])
    sponsor.save({"default": CHAT_TEMPLATE, "tool_use": untagged(HEADERS)})
    assert sponsor.samples(row) == [sponsor.expected(HEADERS, TOOL_USE, TOOLS)]
    assert "the exported model also stops at '<wait>', which ends a response" in sponsor.notes


@pytest.mark.parametrize(
    ("written", "instead", "part"),
    [
        ("{{ m.content }}<end>", "{{ m.content if m.role != 'tool' }}<end>", "a tool's result"),
        ("{{ tools | tojson if tools }}", "", "the list of tools"),
    ],
)
def test_a_template_that_hides_what_a_response_depends_on_is_refused(sponsor, written, instead, part):
    sponsor.save(untagged(HEADERS.replace(written, instead)))
    with pytest.raises(HydraError, match=f"leaves out {part}"):
        sponsor.draft(FORMATS[:1])


@pytest.mark.parametrize("mark", [tagged, untagged])
@pytest.mark.parametrize("template", [HEADERS, FORGETS_REASONING], ids=["headers", "forgets"])
def test_responses_within_a_prompt_are_not_trained(sponsor, template, mark):
    sponsor.save(mark(template))
    assert sponsor.targets({"prompt": REASONING[:3], "completion": REASONING[3:]}) == ["so,B<end>"]


def test_a_template_that_never_ends_a_response_is_reported(sponsor):
    sponsor.save(untagged(BRACKETS.replace("{{ eos_token }}", "")))
    assert sponsor.targets({"messages": REASONING}) == [" A B"]
    assert any("may never stop" in note for note in sponsor.notes)


def test_a_turn_that_the_template_later_rewrites_is_its_own_sample(sponsor):
    sponsor.save(untagged(FORGETS_REASONING))
    expected = [sponsor.expected(FORGETS_REASONING, REASONING[:count])[0] for count in (2, 4)]
    assert [ids for ids, _ in sponsor.samples({"messages": REASONING})] == expected
    assert sponsor.targets({"messages": REASONING}) == ["hm,A<end>", "so,B<end>"]


def counted(sponsor):
    return [note for note in sponsor.notes if note.startswith(("1 row ", "2 rows "))]


THOUGHT = [CHAT[1], turn("assistant", "<think>\nhm\n</think>\nLater.")]
DROPS_THOUGHTS = OPENS_REASONING.replace("m.content | trim", "m.content.split('</think>')[-1]")


@pytest.mark.parametrize(
    ("template", "messages", "lost"),
    [
        (HEADERS, [*CHAT, turn("user", "Now?"), turn("user", "Yes.")], "role 'user' after the last response"),
        (HEADERS, [CHAT[1], turn("gpt-4", "No."), *CHAT[1:]], "unknown role 'gpt-4'"),
        (HEADERS, [CHAT[2], *CHAT[1:]], "first message is the assistant's"),
        (HEADERS, [CHAT[1] | {"name": "user"}, CHAT[2]], "a name on the role 'user' that"),
        (BRACKETS, REASONING, "reasoning that the model's chat template leaves out"),
        (DROPS_THOUGHTS, THOUGHT, "reasoning that the model's chat template leaves out"),
        (
            HEADERS.replace("in messages", "in messages[-2:]"),
            [turn("system", "Sail?"), *CHAT[1:]],
            "role 'system' that",
        ),
        (
            HEADERS.replace("| trim", "if not m.tool_calls"),
            with_call(content="Hm", function_call=CALL),
            "beside a tool",
        ),
        (HEADERS.replace("c.function |", "c.function.name |"), TOOL_USE, "arguments"),
    ],
    ids=["unanswered", "role", "greeting", "name", "reasoning", "think", "system", "beside a call", "arguments"],
)
def test_what_is_not_learned_or_read_is_counted_and_named(sponsor, template, messages, lost):
    sponsor.save(untagged(template))
    sponsor.draft([{"messages": each} for each in (messages, CHAT[1:], messages)])
    [note] = counted(sponsor)
    assert note.startswith("2 rows ") and lost in note
    assert not any("may never stop" in note for note in sponsor.notes)


def test_a_template_that_only_rewrites_texts_loses_nothing(sponsor):
    rewrites = "m.content.split('<think>')[-1].replace('</think>', '|') | upper | tojson"
    sponsor.save(untagged(FORGETS_REASONING.replace("m.content | trim", rewrites)))
    sponsor.draft([{"messages": each} for each in (REASONING, THOUGHT, TOOL_USE)])
    assert not counted(sponsor)


def test_the_refusal_of_rows_without_a_response_names_their_roles(sponsor):
    sponsor.save(untagged(HEADERS))
    with pytest.raises(HydraError, match="unknown role 'agent'"):
        sponsor.draft([{"messages": [CHAT[1], turn("Agent", "No.")]}])


def test_a_model_without_a_template_learns_calls_and_reasoning(sponsor):
    sponsor.save(None)
    call = json.dumps(CALL, ensure_ascii=False)
    assert sponsor.targets(FORMATS[0]) == [f"<tool_call>{call}</tool_call></s>Later. </s>"]
    assert sponsor.targets({"messages": REASONING[:2]}) == ["<think>hm,</think>A</s>"]


@pytest.mark.parametrize("adds", ["<s> $A", "<s> $A </s>"])
def test_a_text_has_one_bos_and_one_eos_token(sponsor, adds):
    sponsor.save(None, adds)
    for start, end in (("", ""), ("<s>", "</s>")):
        for row in ({"text": f"{start}a b{end}"}, {"prompt": f"{start}a ", "completion": f"b{end}"}):
            [(ids, _)] = sponsor.samples(row)
            assert sponsor.tokenizer.decode(ids) == "<s>a b</s>"


def test_conversations_survive_parquet(sponsor, tmp_path):
    other = with_call(content="", tool_calls=[{"type": "function", "function": CALL | {"arguments": {"day": 2}}}])
    rows = [{"messages": each} for each in (REASONING[:2], CHAT, TOOL_USE, other)]
    pq.write_table(pa.Table.from_pylist(rows), tmp_path / "in.parquet")
    exporting.export_parquet(sponsor.read(tmp_path / "in.parquet"), tmp_path / "out.parquet")
    assert list(sponsor.read(tmp_path / "out.parquet")) == rows


@pytest.mark.slow
@pytest.mark.parametrize("is_tied", [False, True])
def test_lora_teaches_a_base_model_to_end_its_turn(ipfs, sponsor, tmp_path, is_tied):
    sponsor.save(untagged(HEADERS), tie_word_embeddings=is_tied, hidden_size=64, initializer_range=0.3)
    base = transformers.AutoModelForCausalLM.from_pretrained(sponsor.model)
    rows = base.lm_head.weight.data
    rows[257:] = rows[-1].clone()  # pretraining treats all tokens that never occur alike
    base.save_pretrained(sponsor.model)
    chats = [[turn("user", str(number)), turn("assistant", "ok")] for number in range(40)]
    drafted = sponsor.draft([{"messages": chat} for chat in chats], lora=8, steps=120, batch=4, lr=5e-3)
    program = open_program(ipfs, store_program(ipfs, drafted, TrainingOptions()))
    samples = open_samples(ipfs, program)
    parameters = train_single(program, *samples.split(program.spec)).parameters
    saving.save_model(program, parameters, tmp_path, is_own=True)

    tuned = transformers.AutoModelForCausalLM.from_pretrained(tmp_path, dtype=torch.float32)
    prompt = sponsor.tokenizer.apply_chat_template(chats[0][:1], add_generation_prompt=True, return_tensors="pt")
    [tokens] = tuned.generate(**prompt, max_new_tokens=9, do_sample=False)
    assert sponsor.tokenizer.decode(tokens).endswith("assistant:ok<end>")
    assert tuned(tokens[None]).logits[0, -2].softmax(0)[tokens[-1]] > 0.95
    ids, labels = (torch.from_numpy(samples.read_all().tensors[name]).long() for name in ("input", "label"))
    loss = tuned(ids.clamp(min=0), labels=labels).loss.item()
    assert loss == pytest.approx(evaluate(program, parameters, samples).loss, rel=0.02)


EARLIER = [turn("user", "Hi"), turn("assistant", "Ho")]
ASKED = turn("user", "A\n\nB")


@pytest.mark.parametrize(
    ("row", "earlier"),
    [
        ({"instruction": "A", "input": "B", "output": "C"}, ""),
        ({"instruction": "A", "context": "B", "response": "C", "category": "qa"}, ""),
        ({"question": "A\n\nB", "answer": "C", "history": []}, ""),
        ({"prompt": "A\n\nB", "completion": "C", "label": True}, ""),
        ({"source": "A\n\nB", "target": "C"}, ""),
        *(
            ({"query": "A\n\nB", "response": "C", "history": history}, "<user>Hi</s><assistant>Ho</s>")
            for history in ([["Hi", "Ho"]], EARLIER, [EARLIER[0], EARLIER[1] | {"weight": 0}])
        ),
        ({"prompt": "A\n\nB", "response": [turn("user", "A\n\nB"), turn("assistant", "C")]}, ""),
        *(
            (
                {"prompt": prompt, "response": [turn("system", "S"), *EARLIER, ASKED, turn("assistant", "C")]},
                "<user>Hi</s><assistant>Ho</s>",
            )
            for prompt in ("A\n\nB ", [*EARLIER, ASKED], [turn("system", "S"), *EARLIER, ASKED])
        ),
        ({"User": "A\n\nB", "Assistant": "C"}, ""),
        ({"thread": [{"role": "prompter", "text": "A\n\nB"}, {"role": "assistant", "text": "C", "weight": 1}]}, ""),
        ({"prompt": [*EARLIER, turn("user", "A\n\nB")], "response": "C"}, "<user>Hi</s><assistant>Ho</s>"),
    ],
)
def test_every_layout_gives_the_same_messages(sponsor, row, earlier):
    sponsor.save(CHAT_TEMPLATE)
    row = row | {"system": "S"}
    assert sponsor.targets(row) == ["C</s>"]
    assert sponsor.text(row) == f"<system>S</s>{earlier}<user>A\n\nB</s><assistant>C</s>"


def test_a_model_without_a_template_reads_the_system_prompt_too(sponsor):
    sponsor.save(None)
    row = {"system": "S", "prompt": "A", "completion": "B"}
    assert (sponsor.text(row), sponsor.targets(row)) == ("<s>S\n\nA\nB</s>", ["B</s>"])

"""A packed pair has the likelihoods that the model gives to its two dialogues one by one."""

import pytest
import torch
import transformers
from torch.nn.utils.rnn import pad_sequence

from hydra_node.models.draft import IGNORE_INDEX
from hydra_node.models.huggingface import base_model
from hydra_node.models.huggingface.layer_stack import REPEATING_TYPES
from hydra_node.models.huggingface.tasks.chat import MaskedTokens
from hydra_node.models.huggingface.tasks.pair_packing import SHARING_TYPES, PairBatch, can_share_prompt, pack
from hydra_node.models.huggingface.tasks.reference_model import with_and_without_adapters
from hydra_node.models.huggingface.tasks.text import PADDING
from hydra_node.models.recipe import Task, TransformersRecipe
from scripts.model_table import MODELS

PAIRS = [
    ([5, 6, 7, 8, 9, 10, 11, 12], [20, 21, 22], [30, 31, 32, 33, 34]),
    ([9], [20, 21, 22, 23, 24, 25], [20, 21, 40]),
]


def tiny(model_type, **changes):
    torch.manual_seed(0)
    config = transformers.AutoConfig.for_model(model_type, **MODELS[model_type].settings | changes)
    return transformers.AutoModelForCausalLM.from_config(config).eval()


def dialogue(prompt, answer):
    return MaskedTokens(prompt + answer, [False] * len(prompt) + [True] * len(answer))


def likelihood(model, prompt, answer):
    scores = model(input_ids=torch.tensor([prompt + answer])).logits[0, len(prompt) - 1 : -1].log_softmax(dim=1)
    return scores[range(len(answer)), answer].sum()


@torch.no_grad()
def check(model, *, shares_prompt):
    assert can_share_prompt(model.config, max_length=16) == shares_prompt
    samples = [pack(dialogue(prompt, chosen), dialogue(prompt, rejected)) for prompt, chosen, rejected in PAIRS]
    batch = {
        name: pad_sequence([torch.tensor(each[name]) for each in samples], batch_first=True, padding_value=padding)
        for name, padding in {"input": PADDING, "label": IGNORE_INDEX, "answer": 0}.items()
    }
    expected = [likelihood(model, prompt, a) - likelihood(model, prompt, b) for prompt, a, b in PAIRS]
    for slots in (None, 9):
        chosen, rejected = PairBatch(model, batch, slots, shares_prompt=shares_prompt).log_likelihoods(model)
        torch.testing.assert_close(chosen - rejected, torch.stack(expected), atol=1e-4, rtol=0)


def test_words_with_which_both_answers_begin_are_read_once():
    sample = pack(dialogue([1, 2], [3, 4, 5]), dialogue([1, 2], [3, 6]))
    assert sample == {"input": [1, 2, 3, 4, 3], "label": [-100, -100, 4, 5, 6], "answer": [0, 0, 1, 1, 2]}


@pytest.mark.parametrize(
    "model_type", ["llama", *(pytest.param(each, marks=pytest.mark.slow) for each in sorted(SHARING_TYPES - {"llama"}))]
)
def test_a_shared_prompt_changes_no_likelihood(model_type):
    has_window = "sliding_window" in MODELS[model_type].settings
    check(tiny(model_type, **{"sliding_window": 16} if has_window else {}), shares_prompt=True)


@pytest.mark.parametrize(
    "model_type",
    ["mistral", *(pytest.param(each, marks=pytest.mark.slow) for each in ("bloom", "mamba", "lfm2", "opt"))],
)
def test_any_other_model_reads_two_texts(model_type):
    check(tiny(model_type), shares_prompt=False)


@pytest.mark.slow
@pytest.mark.parametrize("model_type", [*sorted(REPEATING_TYPES), "gpt2"])
def test_the_reference_is_the_model_before_its_adapters(model_type):
    def logits(model):
        return model(input_ids=torch.tensor([[5, 6, 7, 8]]), use_cache=False).logits

    model = tiny(model_type)
    expected = logits(model)
    adapted = base_model.select_trainable(model, TransformersRecipe(Task.PREFERENCE, lora=2))
    trainable = [each for each in adapted.parameters() if each.requires_grad]
    for each in trainable:
        each.data += 0.1
    trained, reference = with_and_without_adapters(adapted, logits)
    assert reference.equal(expected) and not reference.requires_grad
    assert trained.equal(logits(adapted)) and not trained.equal(expected)
    assert all(each.any() for each in torch.autograd.grad(trained.square().sum(), trainable))

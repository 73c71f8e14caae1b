"""The kernels give an encoder's states for clips of any length, also to several threads at once."""

from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
import transformers

from hydra_node.compute.exact import devices, guard
from hydra_node.models.speech.exact_layers import ExactLayers
from tests.support.exact import fake_cards


@pytest.fixture
def encoder():
    transformers.set_seed(0)
    sizes = {"hidden_size": 32, "num_hidden_layers": 3, "num_attention_heads": 2, "intermediate_size": 64}
    encoder = transformers.Wav2Vec2BertModel(transformers.Wav2Vec2BertConfig(**sizes)).encoder
    return encoder.eval().requires_grad_(False)


def test_threads_get_the_states_of_transformers(encoder):
    clips = [torch.randn(1, frames, 32) for frames in (1, 16, 17, 90, 30, 90)]
    with ThreadPoolExecutor(3) as pool:
        found = list(pool.map(ExactLayers(encoder.layers), clips))
    for clip, output in zip(clips, found, strict=True):
        torch.testing.assert_close(output.last_hidden_state, encoder(clip).last_hidden_state, rtol=0, atol=0.02)


@pytest.mark.parametrize("fault", ["", "lost device", "flipped bit"])
def test_a_gpu_takes_over_once_it_pays_and_changes_no_bit(encoder, monkeypatch, caplog, fault):
    card = fake_cards.FakeCard(fault, healthy_runs=8)
    fake_cards.install(monkeypatch.setattr, card)
    monkeypatch.setattr(guard, "REPEATED_SHARE", 1)
    monkeypatch.setattr(devices, "for_work", lambda device, _operations, runs: device if runs > 2 else "cpu")
    on_cpu, layers = ExactLayers(encoder.layers), ExactLayers(encoder.layers, "auto")
    used = []
    for clip in torch.randn(5, 1, 20, 32):
        before = card.runs
        assert torch.equal(layers(clip).last_hidden_state, on_cpu(clip).last_hidden_state)
        used.append(card.runs > before)
    assert used == [False, False, True, True, not fault]
    assert len(caplog.messages) == bool(fault)

"""The kernels give an encoder's states for clips of any length, also to several threads at once."""

from concurrent.futures import ThreadPoolExecutor

import torch
import transformers

from hydra_node.models.speech.exact_layers import ExactLayers


def test_threads_get_the_states_of_transformers():
    transformers.set_seed(0)
    sizes = {"hidden_size": 32, "num_hidden_layers": 3, "num_attention_heads": 2, "intermediate_size": 64}
    encoder = transformers.Wav2Vec2BertModel(transformers.Wav2Vec2BertConfig(**sizes)).encoder
    encoder.eval().requires_grad_(False)
    clips = [torch.randn(1, frames, 32) for frames in (1, 16, 17, 90, 30, 90)]
    with ThreadPoolExecutor(3) as pool:
        found = list(pool.map(ExactLayers(encoder.layers), clips))
    for clip, output in zip(clips, found, strict=True):
        torch.testing.assert_close(output.last_hidden_state, encoder(clip).last_hidden_state, rtol=0, atol=0.02)

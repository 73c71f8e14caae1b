"""The conformer layers that are written for tracing, against transformers' own."""

import peft
import pytest
import torch
import transformers

from hydra_node.compute.exact import backends, tracing
from hydra_node.compute.exact.seeding import seeded
from hydra_node.compute.exact.symbolic import to_array
from hydra_node.models.speech import conformer

WIDTH = 32


def tiny_encoder(left=5, right=2):
    config = transformers.Wav2Vec2BertConfig(
        hidden_size=WIDTH,
        num_hidden_layers=2,
        num_attention_heads=4,
        intermediate_size=48,
        conv_depthwise_kernel_size=7,
        left_max_position_embeddings=left,
        right_max_position_embeddings=right,
    )
    with seeded(0):
        encoder = transformers.Wav2Vec2BertModel(config).encoder
        peft.inject_adapter_in_model(peft.LoraConfig(r=4, target_modules=r".*(linear_\w+|_dense)"), encoder)
        for parameter in encoder.parameters():
            if parameter.dim() > 1:
                parameter.data = (0.2 * torch.randn_like(parameter)).half().float()
    return encoder.eval()


def clips(lengths, frames):
    with seeded(1):
        states, directions = torch.randn(2, len(lengths), frames, WIDTH)
    is_sound = torch.arange(frames) < torch.tensor(lengths)[:, None]
    return {"states": states, "is_sound": is_sound, "directions": directions * is_sound[..., None]}


def loss(encoder, batch):
    return (conformer.run_layers(encoder.layers, batch["states"], batch["is_sound"]) * batch["directions"]).sum((1, 2))


def unpadded_loss(encoder, batch):
    rows = zip(batch["states"], batch["is_sound"], batch["directions"], strict=True)
    return sum((encoder(states[kept][None])[0] * directions[kept]).sum() for states, kept, directions in rows)


def gradient(encoder, total):
    trained = [each for each in encoder.parameters() if each.requires_grad]
    return torch.cat([each.flatten() for each in torch.autograd.grad(total, trained)])


@pytest.mark.parametrize("scores_at_once", [1, 3 * 2 * 24 * 24, 1 << 20])
@pytest.mark.parametrize(("left", "right"), [(5, 2), (64, 8), (3, 0)])
def test_padded_clips_get_the_states_and_gradients_of_transformers(monkeypatch, scores_at_once, left, right):
    monkeypatch.setattr(conformer, "SCORES_AT_ONCE", scores_at_once)
    encoder = tiny_encoder(left, right).double().requires_grad_()
    batch = clips([24, 13], frames=24)
    batch["states"] = batch["states"].double()

    states = conformer.run_layers(encoder.layers, batch["states"], batch["is_sound"])

    torch.testing.assert_close(states[1, :13], encoder(batch["states"][1:, :13])[0][0])
    expected = gradient(encoder, unpadded_loss(encoder, batch))
    torch.testing.assert_close(gradient(encoder, loss(encoder, batch).sum()), expected)


@pytest.mark.parametrize("scores_at_once", [1, 1 << 20])
@pytest.mark.parametrize("lengths", [[70], [80, 9]])
def test_the_graph_of_layers_in_16_bits_has_the_gradient_of_transformers(monkeypatch, scores_at_once, lengths):
    monkeypatch.setattr(conformer, "SCORES_AT_ONCE", scores_at_once)
    encoder, batch = tiny_encoder(), clips(lengths, frames=80)
    expected = gradient(encoder, unpadded_loss(encoder, batch))
    for parameter in encoder.parameters():
        if parameter.dim() > 1 and not parameter.requires_grad:
            parameter.data = parameter.data.half()

    traced = tracing.trace_gradient(encoder, loss, batch)
    trainable, frozen = tracing.state_arrays(encoder)
    inputs = {f"batch/{name}": to_array(tensor) for name, tensor in batch.items()}
    inputs["weight"] = torch.ones(len(lengths)).numpy()
    outputs = backends.executor(frozen | traced.constants).run(traced.graph, trainable | inputs)

    found = torch.cat([torch.from_numpy(outputs[name.replace("state/", "gradient/")]).flatten() for name in trainable])
    assert (found - expected).norm() < 0.005 * expected.norm()


def test_a_clip_without_sound_gives_finite_states():
    batch = clips([0], frames=16)
    assert conformer.run_layers(tiny_encoder().layers, batch["states"], batch["is_sound"]).isfinite().all()

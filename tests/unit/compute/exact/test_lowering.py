"""Traced torch code computes what torch computes in float64, in the forward and in the backward pass."""

import pytest
import torch
from torch import nn
from torch.nn import functional as F

from hydra_node.compute.exact.seeding import seeded
from tests.support.exact.comparison import distance, exact_gradient, torch_gradient

SHAPE = (3, 4, 5, 6)


def labels(x, classes):
    return (x.detach() * 100).long().abs() % classes


def write_through_views(x):
    y = x.clone()
    row = y[:, 1]
    y[:, :, 1:3] = x[:, :, 2:4] * 2
    y.transpose(1, 3)[:, ::2].mul_(3)
    y[y > 2] = 0.5
    y.view(3, -1).relu_()
    return y + row[:, None]


def fill_by_slices(x):
    y = torch.zeros_like(x)
    for row in range(1, 4):
        y[:, row] = y[:, row - 1] * 0.5 + x[:, row]
    y[1:2] = x[:1]
    y[..., 4:] += x[..., :2]
    y.view(-1)[7:50] = 1.0
    y.mT[:, :, 2] = x[..., 0]
    return y


def write_at_indices(x):
    y = x.clone()
    y[:, torch.tensor([2, 0]), :, torch.tensor([-1, 3])] = x[:2, :3, :, 0]
    return y.index_put((labels(x[:, 0, 0, 0], 3),), x, accumulate=True)


def write_to_copies(x):
    """Whether these functions copy or share depends on the strides that torch would use."""
    y = x.clone()
    turned = y.transpose(1, 2) * 2
    sources = [y, y[:, 1:], y[1:], y[..., ::2], y.mT, y[:, :1].expand(SHAPE), turned, turned.transpose(1, 2)]
    results = [copy(source) for source in sources for copy in (torch.Tensor.contiguous, torch.ravel)]
    results += [y.mT.reshape(3, -1), torch.flatten(turned, 1), y[:, 1:].flatten(1), y[..., ::2].reshape(-1)]
    for number, result in enumerate(results):
        result.mul_(1 + number / 10)
    return torch.cat([each.flatten() for each in sources + results]) / 100


# Without a matrix product, results are as accurate as float32.
ACCURATE = {
    "arithmetic": lambda x: torch.add(1 - x, x / 3, alpha=2) * -x + 2 / (x.abs() + 1) - torch.rsub(x, 2, alpha=3),
    "roots": lambda x: (x * x + 1).sqrt() + (x * x + 1).rsqrt() + (x * x + 1).reciprocal(),
    "powers": lambda x: x**3 + 2**x + (x.abs() + 1) ** -1.5 + (x.abs() + 1) ** x + (x / 2) ** 11 + x**0,
    "logarithms": lambda x: x.abs().log() + x.abs().log2() + x.abs().log10() + x.exp(),
    "near zero": lambda x: ((x / 1e4).expm1() + (x / 1e4).log1p() + (x / 1e4).tanh()) * 1e4,
    "far from zero": lambda x: (x * 200).sigmoid() + (x * 200).tanh() + F.gelu(x * 200) + F.silu(x * 200),
    "trigonometry": lambda x: (x * 9).sin() + (x * 9).cos() + x.erf() + x.tanh(),
    "rounding": lambda x: x * (x.floor() + x.ceil() + x.trunc() + x.round() + x.round(decimals=1) + x.sign()),
    "remainders": lambda x: x % 0.7 + x.fmod(0.7) + x.div(0.3, rounding_mode="trunc") + x.detach() // 0.3,
    "integers": lambda x: x * ((labels(x, 9) - 4) // 3 + (labels(x, 9) - 4) % 3 + 2 ** labels(x, 5) + labels(x, 7) / 2),
    "logic": lambda x: x * ((x > 0) & (x <= 1) | ~(x != x.flip(1)) ^ (x.isnan() + (x >= -1)).logical_not()),
    "limits": lambda x: x.clamp(-0.5, 0.5) + x.clamp(min=x.flip(2) + 0.01) + x.max(-x) + torch.minimum(x, 1 - x),
    "default limits": lambda x: F.hardtanh(x) + x.min(x.flip(1) + 0.01),
    "gelu": lambda x: F.gelu(x) + F.gelu(x, approximate="tanh"),
    "rectifiers": lambda x: F.relu(x) + F.relu6(x * 5) + F.leaky_relu(x) + F.elu(x) + F.selu(x) + F.hardswish(x),
    "smooth": lambda x: F.softplus(x) + F.mish(x) + F.logsigmoid(x) + F.hardsigmoid(x),
    "glu": F.glu,
    "lerp": lambda x: x.lerp(x.flip(1), 0.3).addcmul(x, x, value=2),
    "sums": lambda x: x.sum((1, 3), keepdim=True) + x.mean(-2, keepdim=True) + x.sum() + x.cumsum(3),
    "statistics": lambda x: x.var(1) + x.std(1, unbiased=False) + x.norm(dim=1) + x.norm(1, 1) + x.logsumexp(1),
    "extremes": lambda x: x.amax(1) + x.amin(1) + x.max(1).values + x.min(1).values * x.argmax(1) + x.argmin(1),
    "any": lambda x: x * (x > 1).any(1, keepdim=True) + (x > -1).all(2, keepdim=True) + x.max(),
    "softmax": lambda x: x.softmax(1) + x.log_softmax(-1),
    "normalize": lambda x: F.normalize(x) + F.cosine_similarity(x, x.flip(2))[:, None],
    "views": lambda x: x.permute(0, 3, 1, 2).reshape(3, 2, -1)[:, 1, 3:50:4].unsqueeze(1).expand(-1, 2, -1),
    "split": lambda x: torch.cat([*x.chunk(2, 1)[::-1], torch.stack(x.unbind(1)[:2], 1), x[:, :0]], 1),
    "repeat": lambda x: x.repeat(1, 2, 1, 3).repeat_interleave(2, 2).roll((1, -2), (1, 3)),
    "triangles": lambda x: x.tril(1) + x.triu(-2) * torch.eye(5, 6) + torch.linspace(0, 1, 6),
    "unfold": lambda x: x.unfold(3, 3, 2),
    "pad": lambda x: F.pad(x, (1, 2, -1, 3), value=0.5),
    "pad by copying": lambda x: sum(F.pad(x, (1, 2, 2, 1), mode) for mode in ("reflect", "circular")),
    "pixel shuffle": lambda x: F.pixel_shuffle(x, 2),
    "gather": lambda x: x.gather(2, labels(x, 5)[:, :3]) + x.index_select(1, torch.tensor([3, 3, 0])),
    "scatter": lambda x: x.scatter_add(1, labels(x, 4), x).scatter(2, labels(x, 5)[:, :, :2], 7.0),
    "adjacent indices": lambda x: x[:, labels(x[0, 0], 4), torch.arange(6) % 5 - 5],
    "separate indices": lambda x: x[torch.arange(3), :, labels(x[:, 0, 0, 0], 5)],
    "one hot": lambda x: x * F.one_hot(labels(x[..., 0], 6), 6),
    "embedding": lambda x: F.embedding(labels(x, 12), x.view(12, 30), padding_idx=2, scale_grad_by_freq=True),
    "writes through views": write_through_views,
    "writes by slices": fill_by_slices,
    "writes to copies": write_to_copies,
    "integer powers": lambda x: x * (3 ** (labels(x, 9) + 10) % 7 + (labels(x, 5) - 2) ** (labels(x, 34) - 3) % 5),
    "any of no axes": lambda x: x * torch.any(x > 1, dim=()) + torch.all(x > 0, dim=()),
    "writes at indices": write_at_indices,
    "large scalars": lambda x: x * (torch.where(x > 0, 2**24 + 1, 0) % 2) + torch.full((), 2**40, dtype=x.dtype) / 1e12,
    "empty sum": lambda x: x + x[:, :0].sum(1, keepdim=True),
    "constant branch": lambda x: x * 2 if torch.arange(4).sum() > 5 else x,
    "cross entropy": lambda x: F.cross_entropy(x, labels(x[:, 0], 4), reduction="none", ignore_index=1),
    "smoothed": lambda x: x * F.cross_entropy(x[..., 0, 0], labels(x[:, 0, 0, 1], 4), label_smoothing=0.1),
    "weighted": lambda x: x * F.nll_loss(x, labels(x[:, 0], 4), torch.arange(1, 5).to(x.dtype), ignore_index=1),
    "regression": lambda x: sum(f(x, x.flip(1), reduction="none") for f in (F.mse_loss, F.l1_loss, F.huber_loss)),
    "binary": lambda x: F.binary_cross_entropy_with_logits(x, (x.flip(1) > 0).to(x.dtype), reduction="none"),
    "probabilities": lambda x: F.binary_cross_entropy(x.sigmoid(), (x.flip(1) > 0).to(x.dtype), reduction="none"),
    "divergence": lambda x: F.kl_div(x.log_softmax(1), x.flip(2).softmax(1).detach(), reduction="none"),
    "layer norm": nn.LayerNorm([5, 6]),
    "rms norm": nn.RMSNorm(6),
    "group norm": nn.GroupNorm(2, 4),
    "normal distribution": lambda x: torch.distributions.Normal(x, x.exp()).log_prob(x.flip(1)),
    "categorical distribution": lambda x: torch.distributions.Categorical(logits=x).log_prob(labels(x[..., 0], 6)),
    "frozen batch norm": nn.BatchNorm2d(4).eval(),
    "prelu": nn.PReLU(4),
    "max pool": nn.MaxPool2d((3, 2), 2, 1, ceil_mode=True),
    "max pool 1d": lambda x: F.max_pool1d(x[:, 0], 2, dilation=2),
    "max pool 3d": nn.MaxPool3d(2),
    "adaptive max pool": lambda x: F.adaptive_max_pool2d(x, 1),
    "global average pool": nn.AdaptiveAvgPool2d(1),
    "bicubic": nn.Upsample((3, 11), mode="bicubic"),
}

with seeded(0):
    QUANTIZED = {
        "linear": nn.Linear(6, 7),
        "products": lambda x: (x @ x.mT) @ x + (x[0, 0, :, 0] @ x[1, 1]) + (x @ x[0, 0, 0])[..., None],
        "einsum": lambda x: torch.einsum("bcij,bdij->bcd", x, x),
        "attention": lambda x: F.scaled_dot_product_attention(x, x, x, is_causal=True),
        "masked attention": lambda x: F.scaled_dot_product_attention(x, x, x, attn_mask=x[..., :5] > 0.5),
        "convolution": nn.Conv2d(4, 6, (3, 2), stride=(2, 1), padding=1, dilation=(1, 2)),
        "grouped": nn.Conv2d(4, 6, 3, groups=2, padding="same"),
        "pointwise": nn.Conv2d(4, 3, 1, bias=False),
        "1d": nn.Sequential(nn.Flatten(2), nn.Conv1d(4, 4, 5, stride=3, groups=4)),
        "depthwise": nn.Sequential(nn.Flatten(2), nn.Conv1d(4, 4, 5, padding=3, dilation=2, groups=4)),
        "depthwise, widely padded": nn.Sequential(nn.Flatten(2), nn.Conv1d(4, 4, 2, padding=3, groups=4)),
        "3d": nn.Sequential(nn.Unflatten(1, (1, 4)), nn.Conv3d(1, 2, 2)),
        "transformer": nn.Sequential(
            nn.Flatten(1, 2), nn.TransformerEncoderLayer(6, 2, 8, 0.0, "gelu", batch_first=True)
        ),
        "lstm": nn.Sequential(nn.Flatten(2), nn.LSTM(30, 5, 2, batch_first=True, bidirectional=True)),
        "gru": nn.Sequential(nn.Flatten(2), nn.GRU(30, 5, batch_first=True)),
    }


class Probe(nn.Module):
    """Applies a function to a parameter, and weighs each element of the result differently."""

    def __init__(self, function):
        super().__init__()
        self.function = function
        with seeded(1):
            self.x = nn.Parameter(torch.randn(SHAPE))

    def forward(self):
        result = self.function(self.x * 1)
        result = result[0] if isinstance(result, tuple) else result
        weights = (torch.arange(result.numel()) * 7 % 11 - 3).view(result.shape)
        return (result * weights).sum()[None]


@pytest.mark.parametrize("name", ACCURATE | QUANTIZED)
def test_value_and_gradient_agree_with_torch(name):
    probe = Probe((ACCURATE | QUANTIZED)[name])
    tolerance = 2e-5 if name in ACCURATE else 3e-3
    arguments = (probe, lambda module, _: module(), {"unused": torch.zeros(1)})
    value, gradient = exact_gradient(*arguments)
    true_value, true_gradient = torch_gradient(*arguments)
    assert value == pytest.approx(true_value, rel=tolerance, abs=100 * tolerance)
    assert distance(gradient, true_gradient) < tolerance

"""A classifier that reads the first token skips the others in its last layer, and still has the same gradient."""

import pytest
import torch
import transformers
from torch.utils.flop_counter import FlopCounterMode

from hydra_node.models.draft import classification_loss
from hydra_node.models.huggingface.tasks.text_classification import TextClassification


@pytest.mark.parametrize("kind", ["bert", "roberta", "xlm-roberta", "camembert", "electra"])
def test_the_gradient_is_that_of_the_whole_model_for_less_work(kind: str) -> None:
    sizes = {"hidden_size": 16, "intermediate_size": 64, "num_attention_heads": 2, "num_hidden_layers": 2}
    config = transformers.AutoConfig.for_model(kind, vocab_size=20, pad_token_id=1, **sizes)
    # Evaluation mode turns dropout off, as jobs do. Otherwise the two gradients would have different masks.
    model = transformers.AutoModelForSequenceClassification.from_config(config).eval()
    batch = {"input": torch.randint(2, 20, (3, 12)), "label": torch.tensor([0, 1, 1])}

    def measure(loss) -> tuple[torch.Tensor, int]:
        with FlopCounterMode(display=False) as counter:
            total = loss()["loss"].sum()
        gradients = torch.autograd.grad(total, list(model.parameters()))
        return torch.cat([each.flatten() for each in gradients]), counter.get_total_flops()

    shortened, less = measure(lambda: TextClassification.loss(model, batch))
    whole, more = measure(lambda: classification_loss(TextClassification.logits(model, batch), batch["label"]))
    torch.testing.assert_close(shortened, whole)
    assert less < 0.8 * more

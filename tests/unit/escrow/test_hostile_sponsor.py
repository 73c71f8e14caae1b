"""What a sponsor publishes cannot deceive or burden those who merely look at it."""

import io

import pytest
from markdown_it import MarkdownIt

from hydra_node.cli.console.output import Output
from hydra_node.errors import RefusedInputError
from hydra_node.gateway.data import previews
from hydra_node.ipfs.ipld import unixfs
from hydra_node.jobs import model_card, trained_model
from hydra_node.models.recipe import Task, TransformersRecipe
from tests.support.items import array_view
from tests.support.training.digits import digits_spec

JUNK = b"not a payload"
CID = unixfs.cid_of(JUNK)


def test_a_title_cannot_hide_the_price_in_a_prompt(monkeypatch, capsys):
    monkeypatch.setattr("sys.stdin", io.StringIO("y\n"))
    title = "cats', fee 0? [y/N]:\n\n\x1b[8m"
    Output().confirm(f"Submit to '{title}', fee 500?")
    prompt = capsys.readouterr().out
    assert prompt.isprintable() and "fee 500" in prompt


@pytest.mark.parametrize("field", ["title", "description", "dataset"])
@pytest.mark.parametrize("text", ["<details>", r"\<details>", "![](https://example.org/pixel)"])
def test_a_model_card_renders_no_markup_of_the_sponsor(field, text):
    trained = trained_model.TrainedModel(1, digits_spec(provenance={field: text}), CID, ("a step is false",))
    card = model_card.render_card(trained, TransformersRecipe(Task.CAUSAL_LM))
    page = MarkdownIt().render(card)
    assert "<details" not in page and "<img" not in page


def test_a_malformed_reference_is_no_failure_that_a_gateway_would_retry():
    class Source:
        def cat(self, *_args, **_options):
            return JUNK

    with pytest.raises(RefusedInputError):
        previews.read_examples(Source(), str(CID), array_view((32, 32), classes=2))

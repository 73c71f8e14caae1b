"""A type that is imported only for type checkers must be in quotes where options are read from annotations."""

import pytest

from hydra_node.campaigns.request import CampaignRequest
from hydra_node.jobs.request import JobRequest
from hydra_node.system.options import flatten_options


@pytest.mark.parametrize(("owner", "name"), [(JobRequest, "data"), (CampaignRequest, "prompts")])
def test_an_option_of_a_type_that_is_slow_to_import_keeps_its_flag_and_help(owner: type, name: str) -> None:
    option = next(each for each in flatten_options(owner) if each.name == name)
    assert option.style.common
    assert option.help

"""State a license in the header of a dataset's or a model's card, in a form that the Hugging Face Hub accepts.

The Hub refuses a card whose `license` is not on its list: https://huggingface.co/docs/hub/repositories-licenses.
Any other license is given as `other`, with a `license_name` of lowercase letters, digits, dots and hyphens.
"""

import re
from collections.abc import Sequence

from hydra_node.datasets.lineage import NO_LICENSE, DataTerms

HUB_LICENSES = frozenset(
    """
    afl-3.0 agpl-3.0 apache-2.0 apple-amlr apple-ascl artistic-2.0 bigcode-openrail-m bigscience-bloom-rail-1.0
    bigscience-openrail-m bsd bsd-2-clause bsd-3-clause bsd-3-clause-clear bsl-1.0 c-uda cc cc-by-2.0 cc-by-2.5
    cc-by-3.0 cc-by-4.0 cc-by-nc-2.0 cc-by-nc-3.0 cc-by-nc-4.0 cc-by-nc-nd-3.0 cc-by-nc-nd-4.0 cc-by-nc-sa-2.0
    cc-by-nc-sa-3.0 cc-by-nc-sa-4.0 cc-by-nd-4.0 cc-by-sa-3.0 cc-by-sa-4.0 cc0-1.0 cdla-permissive-1.0
    cdla-permissive-2.0 cdla-sharing-1.0 creativeml-openrail-m deepfloyd-if-license ecl-2.0 epl-1.0 epl-2.0 etalab-2.0
    eupl-1.1 eupl-1.2 fair-noncommercial-research-license gemma gfdl gpl gpl-2.0 gpl-3.0 grok2-community h-research
    intel-research isc lgpl lgpl-2.1 lgpl-3.0 lgpl-lr llama2 llama3 llama3.1 llama3.2 llama3.3 llama4 lppl-1.3c mit
    mpl-2.0 ms-pl ncsa odbl odc-by ofl-1.1 openmdw-1.0 openrail openrail++ osl-3.0 other pddl postgresql unknown
    unlicense wtfpl zlib
    """.split()  # noqa: SIM905  a list would take a line for each
)
MAX_NAME_LENGTH = 96
# Each of these names exactly one license. "CC-BY" does not, and choosing a version for it would change the terms.
_SYNONYMS = {"cc0": "cc0-1.0", "odbl-1.0": "odbl", "odc-by-1.0": "odc-by", "pddl-1.0": "pddl"}


def dataset_header(name: str) -> dict[str, str]:
    """Return the keys of a card's header that state the license `name`, which is untrusted and may be empty."""
    if name in ("", NO_LICENSE):
        return {"license": "unknown"}
    identifier = _identifier(name)
    if identifier in HUB_LICENSES:
        return {"license": identifier}
    return _other(identifier)


def model_header(model_license: str, terms: Sequence[DataTerms]) -> dict[str, str]:
    """Return the keys of a card's header that state the license of a trained model. An empty value means no key.

    The base model's license alone would hide conditions of the data, such as that it is for noncommercial use.

    Args:
        model_license: The license of the base model, or "" if there is none or it is unknown.
        terms: The terms of the training data.
    """
    base = _identifier(model_license)
    of_the_data = dict.fromkeys(_identifier(each.license) for each in terms if each.license not in ("", NO_LICENSE))
    conditions = [each for each in of_the_data if each != "cc0-1.0" and not (base and each == base)]
    if conditions:
        return _other("-and-".join(filter(None, [base, *conditions]))) | {"base_model_license": model_license}
    return dataset_header(model_license) if model_license else {"license": ""}


def _identifier(name: str) -> str:
    """Return a license's name as the Hub would spell it, such as "cc-by-4.0" for "CC BY 4.0"."""
    spelled = re.sub(r"[^a-z0-9.+]+", "-", name.lower()).strip("-")
    return _SYNONYMS.get(spelled, spelled)


def _other(identifier: str) -> dict[str, str]:
    # A name in another script leaves nothing. The card's text always has the name as it was given.
    return {"license": "other", "license_name": identifier.replace("+", "-plus")[:MAX_NAME_LENGTH] or "custom"}

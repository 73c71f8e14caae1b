"""Assignment of roles to columns, from the user's options, conventional names and the values."""

import re
from collections.abc import Iterable, Sequence

from hydra_node.datasets.columns import Kind, Role, abbreviate
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.readers import ReadOptions
from hydra_node.datasets.readers.profile import Profile

LABELS = (
    ("label", "labels"),
    ("class", "target", "gold_label", "fine_label", "class_name", "class_label"),
    ("category", "intent", "sentiment", "emotion", "topic", "species", "outcome", "diagnosis"),
    ("y",),
)
"""Conventional names, in tiers of decreasing priority."""
_TEXTS = ("text", "sentence", "tweet", "review", "content", "comment", "message", "utterance", "body", "document")
_PAIRS = (
    ("sentence1", "sentence2"),
    ("premise", "hypothesis"),
    ("question1", "question2"),
    ("text1", "text2"),
    ("text_a", "text_b"),
    ("text", "text_pair"),
    ("question", "sentence"),
    ("question", "answer"),
)
_PROMPTS = ("system", "system_prompt", "instruction", "context", "prompt", "question", "problem", "query", "input")
_COMPLETIONS = (("completion", "response", "output"), ("solution",), ("answer",))
_INDEX = re.compile(r"(?i:id|idx|index|uuid|rownames)|Unnamed: \d+|__index_level_\d+__")
_KEY = re.compile(r".*([_ ](?i:id)|[a-z]I[dD])")

Profiles = dict[str, Profile]
Roles = dict[str, tuple[Kind, Role]]


def assign(profiles: Profiles, options: ReadOptions) -> Roles:
    """Return the kind and role of each column that training uses. Raises InvalidDataError if they are ambiguous."""
    if not (options.label or options.text or options.image) and (roles := _generation(profiles, options)):
        return roles
    if options.prompt or options.completion or options.messages:
        raise InvalidDataError("--prompt, --completion and --messages cannot be combined with other column options")
    label = find_label(profiles, options)
    rest = {name: each for name, each in profiles.items() if name != label and not _is_identifier(name, each)}
    roles = _given(profiles, options.image, "image", "input") or _given(profiles, options.text, "text", "input")
    roles = roles or _inputs(rest, labeled=bool(label))
    if not label and [kind for kind, _ in roles.values()] != ["text"]:
        raise _unclear("the label", profiles, "--label, or sort images into one folder per class")
    if not roles or label in roles:
        raise _unclear("the input", profiles, "--text or --image")
    return roles | _given(profiles, label, "category", "label")


def find_label(profiles: Profiles, options: ReadOptions) -> str:
    """Return the name of the label column, or ""."""
    return options.label or _one([name for name in profiles if name != options.text], LABELS, "--label")


def _generation(profiles: Profiles, options: ReadOptions) -> Roles:
    """Return the roles for conversations or for prompts with completions, if the data has them."""
    explicit = options.prompt or options.completion
    labeled = _named(profiles, LABELS[0])
    named = [] if labeled else _named(profiles, ("messages", "conversations"))
    paired = len(_named(profiles, ("prompt", "completion"))) == 2
    chats = named or ([] if paired else _of_kind(profiles, "messages"))
    if options.messages or (chats and not explicit):
        return _given(profiles, options.messages or _single(chats, "--messages"), "messages", "input")
    if not explicit and (labeled or not _named(profiles, _PROMPTS) or _of_kind(profiles, "image")):
        return {}
    completion = options.completion or _one(profiles, _COMPLETIONS, "--completion")
    prompt = options.prompt or ",".join(name for name in _named(profiles, _PROMPTS) if name != completion)
    if prompt and completion:
        roles = _given(profiles, prompt, "text", "prompt") | _given(profiles, completion, "text", "completion")
        for name in roles.keys() & _of_kind(profiles, "messages"):
            roles[name] = "messages", roles[name][1]
        return roles
    if explicit:
        raise _unclear("the prompt or completion", profiles, "both --prompt and --completion")
    return {}


def _inputs(profiles: Profiles, *, labeled: bool) -> Roles:
    if pictures := _of_kind(profiles, "image"):
        return {_single(pictures, "--image"): ("image", "input")}
    strings = [name for name in _of_kind(profiles, "text", "category") if profiles[name].counts["word"]]
    pair = next((found for names in _PAIRS if len(found := _named(strings, names)) == 2), [])
    texts = pair or _named(profiles, ("text",)) or _named(strings, _TEXTS)
    if not texts:
        texts = [name for name in strings if profiles[name].is_prose or len(profiles) == 1]
        if texts and not labeled and len(profiles) > 1:
            raise _unclear("the target", profiles, "--label, --prompt and --completion, or --text for plain text")
        if texts and _of_kind(profiles, "number", "array"):
            raise _unclear("the input", profiles, f"--text {texts[0]!r}, or --drop {texts[0]!r} to use the others")
    if len(texts) > 2:
        raise _unclear("the input", texts, "--text")
    if texts:
        return dict.fromkeys(texts, ("text", "input"))
    return {name: (profiles[name].kind, "input") for name in _of_kind(profiles, "number", "category", "array")}


def _is_identifier(name: str, profile: Profile) -> bool:
    unique = len(profile.names) >= min(profile.max_names, profile.counts["number"] + profile.counts["word"])
    return profile.kind != "image" and bool(_INDEX.fullmatch(name) or (unique and _KEY.fullmatch(name)))


def _given(profiles: Profiles, option: str, kind: Kind, role: Role) -> Roles:
    if not option:
        return {}
    names = option.split(",") if kind == "text" and role != "completion" and option not in profiles else [option]
    require_columns(names, profiles)
    return dict.fromkeys(names, (kind, role))


def require_columns(names: Iterable[str], present: Iterable[str]) -> None:
    """Raise InvalidDataError unless all `names` are `present`."""
    if absent := sorted(set(names).difference(present)):
        raise InvalidDataError(f"there is no column {absent[0]!r}", expected=f"one of {abbreviate(list(present), 20)}")


def _named(columns: Iterable[str], names: Sequence[str]) -> list[str]:
    return [column for name in names for column in columns if column.lower() == name]


def _of_kind(profiles: Profiles, *kinds: Kind) -> list[str]:
    return [name for name, profile in profiles.items() if profile.kind in kinds]


def _one(columns: Iterable[str], tiers: Sequence[Sequence[str]], option: str) -> str:
    return next((_single(found, option) for tier in tiers if (found := _named(columns, tier))), "")


def _single(candidates: list[str], option: str) -> str:
    if len(candidates) > 1:
        raise _unclear(f"the {option.removeprefix('--')}", candidates, option)
    return candidates[0]


def _unclear(what: str, columns: Iterable[str], option: str) -> InvalidDataError:
    return InvalidDataError(
        f"cannot tell which column is {what} ({abbreviate([*columns], 20)})", remedy=f"pass {option}"
    )

"""Infer which columns are inputs, labels, prompts or responses, from options, column names and values."""

from collections.abc import Collection, Iterable, Sequence
from itertools import chain

from hydra_node.datasets import audio
from hydra_node.datasets.columns import Column, Kind, Role, abbreviate
from hydra_node.datasets.errors import InvalidDataError, no_effect_error, spell_option, unsupported_task_error
from hydra_node.datasets.readers import ReadOptions, bookkeeping, labels, row_flags, translation
from hydra_node.datasets.readers.profile import ColumnProfile

LABELS = (
    ("label", "labels"),
    ("class", "target", "gold_label", "fine_label", "class_name", "class_label"),
    ("category", "intent", "sentiment", "emotion", "topic", "species", "outcome", "diagnosis"),
    ("y",),
    ("ner_tags", "ner", "ner_labels"),
)
"""The conventional names of label columns, in tiers of decreasing priority.

The last tier names columns with a tag for each word. Hydra cannot train on those, and recognizes them in order to say
so.
"""
POSSIBLE_LABELS = (labels.SCORE_NAMES, ("tags", "pos_tags", "upos", "categories", "genres", "topics", "emotions"))
"""Column names, such as "tags", that indicate the label only if a table has few columns or `--label-kind` is given.

In a table with many columns, such a column is more likely the metadata of a text corpus.
"""
_NARROW_TABLE = 3
_SOURCES = ("source", "src", "source_text", "src_text", "source_sentence", "input_text", "input", "inputs")
_DOCUMENTS = ("text", "article", "document", "dialogue")
_TARGETS = (
    *("target", "tgt", "target_text", "tgt_text", "target_sentence", "output_text", "targets"),
    *("summary", "highlights", "translation"),
)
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
_SYSTEM_PROMPTS = ("system", "system_prompt", "system_message", "system_instruction", "sys_prompt")
_HISTORIES = ("history", "chat_history", "conversation_history")
_TOOLS = ("tools", "functions")
_PROMPTS = ("instruction", "context", "prompt", "user_prompt", "question", "problem", "query", "input")
_SPEAKERS = ("user", "human")  # a prompt only if there is no other, because it may also name the author
_COMPLETIONS = (("completion", "response", "output"), ("solution",), ("answer",), ("assistant", "reply"))
_ANNOTATIONS = ("spans", "entities", "cats", "annotations", "relations")
_TRANSCRIPTS = (("transcription", "transcript"), ("sentence",), ("text",), ("normalized_text",), ("word", "phrase"))
_OTHER_TASKS = {
    "pairs for training embeddings": ({"anchor", "positive"}, {"query", "positive"}, {"query", "pos"}),
    "extractive question answering": ({"context", "question", "answers"},),
}
_NAME_COLUMNS = "to train one of these on a table, name its columns with --text, --label, --prompt or --completion"
_FOR_TEXTS = (
    "; or --prompt and --completion for questions and answers, --translate for parallel sentences, "
    "or --prompt and --label for two answers with a verdict"
)
_NO_TRANSLATION = (*chain(*LABELS, *_COMPLETIONS), *_PROMPTS, *_TEXTS)
WHOLE_COLUMNS = frozenset(chain(_PROMPTS, _SYSTEM_PROMPTS, _HISTORIES, _TOOLS, *_COMPLETIONS))
"""The names of the columns of prompts, tools and completions, whose nested objects are not flattened into columns."""
FIND_FILES = "name a folder that holds the table and its files, each under the path or the name that the table gives"
"""The advice in the error for a table whose cells name photos or recordings that were not found."""

Profiles = dict[str, ColumnProfile]
Roles = dict[str, tuple[Kind, Role]]


def assign(profiles: Profiles, options: ReadOptions, declared: Collection[str], omitted: Collection[str]) -> Roles:
    """Decide which of a table's columns training uses, and return the kind and the role of each by its name.

    Args:
        profiles: The statistics of each column.
        options: The user's choices.
        declared: The columns whose class names the source declares.
        omitted: The columns of bookkeeping, such as IDs, which are no inputs unless an option names them.

    Raises:
        InvalidDataError: The roles are ambiguous, or the data is for an unsupported task.
    """
    _reject_conflicts(options)
    if _of_kind(profiles, "audio") and not (options.text or options.image or options.prompt or options.messages):
        return _transcription(profiles, options)
    if not (options.text or options.prompt or options.messages or _of_kind(profiles, "image")):
        _refuse_unread_files(profiles)
    return _without_audio(profiles, options, declared, omitted)


def _refuse_unread_files(profiles: Profiles) -> None:
    """Raise InvalidDataError if a column mostly names photos or recordings that could not be read.

    A table of speech whose recordings are missing would otherwise be trained on as plain text.
    """
    for name, profile in profiles.items():
        if 2 * profile.counts["unread file"] > profile.scalars:
            raise InvalidDataError(
                f"column {name!r} names files such as {min(profile.names)!r}, but none was found that can be read",
                expected=f"images or {audio.FORMATS}",
                remedy=f"{FIND_FILES}, or pass {spell_option('--drop', name)} to train without them",
            )


def _transcription(profiles: Profiles, options: ReadOptions) -> Roles:
    """Return the roles of a recording and of what is said in it."""
    recording, *further = _of_kind(profiles, "audio")
    if options.label or options.label_kind:
        raise InvalidDataError(
            "recordings can be transcribed, but not classified",
            remedy=f"name their text with --completion instead of --label, or pass {spell_option('--drop', recording)}",
        )
    if further:
        raise _unclear("the recording", [recording, *further], "--drop for all but one")
    others = {name: profile for name, profile in profiles.items() if name != recording}
    transcript = options.completion or _one(others, _TRANSCRIPTS, "--completion")
    transcript = transcript or _nested(others, list(chain(*_TRANSCRIPTS)))
    if not transcript:
        raise _unclear("the transcript", others, "--completion, or call that column text")
    return {recording: ("audio", "input"), **_given(others, transcript, "text", "completion")}


def find_transcript(columns: Collection[str]) -> str:
    """Return the column whose name says that it holds the transcripts of recordings, or "" if there is none."""
    names = list(chain(*_TRANSCRIPTS))
    return next(iter(_named(columns, names)), "") or _nested(columns, names)


def _without_audio(
    profiles: Profiles, options: ReadOptions, declared: Collection[str], omitted: Collection[str]
) -> Roles:
    """Return the roles of data without recordings: for generating text if it has responses, and else for a label."""
    if not (options.label or options.text or options.image or options.completion or options.messages):
        _refuse_other_tasks(profiles)
    if not (options.label or options.label_kind or options.text or options.image):
        if not options.messages:
            has_other_task = _named(profiles, _NO_TRANSLATION) or _of_kind(profiles, "image") or _chats(profiles)
            options = translation.name_columns(profiles, options, may_guess=not has_other_task)
        roles = _generation(profiles, options)
        if roles:
            return _conversation_context(profiles, roles) | roles
    if options.prompt or options.completion or options.messages:
        remedy = "if the label says which of two answers has won, name those answer_a and answer_b"
        raise InvalidDataError(
            "--prompt, --completion and --messages cannot be combined with other column options",
            remedy=remedy if options.prompt and options.label else "",
        )
    label = find_label(profiles, options)
    if label:
        labels.refuse_several_columns(label, profiles)
        require_columns([label], profiles)
        labels.refuse_lists(label, profiles[label])
    rest = {name: each for name, each in profiles.items() if name != label and name not in omitted}
    roles = _given(profiles, options.image, "image", "input") or _given(profiles, options.text, "text", "input")
    roles = roles or _inputs(rest, declared, has_label=bool(label))
    if not label and [kind for kind, _ in roles.values()] != ["text"]:
        has_two_texts = sum(each.kind == "text" for each in profiles.values()) >= 2
        other = _FOR_TEXTS if has_two_texts else ", or sort images into class folders"
        raise _unclear("the label", profiles, f"--label with its name{other}")
    if not roles or label in roles:
        raise _unclear("the input", profiles, "--text or --image")
    if not label:
        return roles
    kind = options.label_kind or _label_kind(profiles, label, roles, label in declared)
    return roles | {label: (kind, "label")}


def _reject_conflicts(options: ReadOptions) -> None:
    if options.text and options.image:
        raise InvalidDataError("--text cannot be used with --image", remedy="remove one of them")
    if options.messages and (options.prompt or options.completion):
        raise InvalidDataError("--messages cannot be used with --prompt or --completion", remedy="remove one of them")
    if options.completion and options.completion in options.prompt.split(","):
        raise InvalidDataError("--prompt and --completion name the same column", remedy="use --text for plain text")


def reject_unused_options(options: ReadOptions, roles: Roles) -> None:
    """Raise InvalidDataError if the user has given an option that has no effect on the columns in `roles`.

    An example is `--scale` for data without numbers.
    """
    label_kinds = [kind for kind, role in roles.values() if role == "label"]
    has_numbers = any(kind in ("number", "array") for kind, _ in roles.values())
    if options.scale is not None and not has_numbers:
        raise no_effect_error("--scale", "numbers or arrays")
    if options.label_kind and not label_kinds:
        raise InvalidDataError("the data has no labels for --task or --label-kind", remedy="name them with --label")
    for name in options.use:
        if name not in roles:
            raise InvalidDataError(f"--use has no effect, because the model cannot read {name!r}", remedy="remove it")
    if (options.parts or options.skip_unusable) and all(kind not in ("audio", "image") for kind, _ in roles.values()):
        raise no_effect_error("--parts" if options.parts else "--skip-unusable", "recordings or images")
    if options.tier and all(kind != "audio" for kind, _ in roles.values()):
        raise no_effect_error("--tier", "recordings")
    if options.skip_unlabeled and not label_kinds:
        raise no_effect_error("--skip-unlabeled", "labels")


def _label_kind(profiles: Profiles, label: str, inputs: Roles, has_known_classes: bool) -> Kind:
    if has_known_classes:
        return "category"
    has_texts = any(kind == "text" for kind, _ in inputs.values())
    return labels.infer_kind(label, profiles[label], has_texts=has_texts)


def find_label(profiles: Profiles, options: ReadOptions) -> str:
    """Return the name of a table's label column, from `options` or from conventional names, or "" if there is none."""
    names = [name for name in profiles if name != options.text]
    label = options.label or _one(names, LABELS, "--label")
    width = len(profiles) - len(bookkeeping.find(profiles))
    if not label and (options.label_kind or width <= _NARROW_TABLE):
        return _one(names, POSSIBLE_LABELS, "--label")
    return label


def source_name(profiles: Profiles, options: ReadOptions, column: Column, *, alone: bool) -> str:
    """Find the column of a user's table that corresponds to a column of another dataset, such as the training data.

    Args:
        profiles: The statistics of each of the table's columns, by name.
        options: The user's choices, such as `--label`, which take precedence.
        column: The other dataset's column.
        alone: Whether `column` is the only one with its role, such as the only input. It can then be matched by its
            role, even if the names differ.

    Returns:
        The column's name in the table, or "" if none corresponds.
    """
    named = {"label": options.label, "input": options.text or options.image or options.messages}
    named |= {"prompt": options.prompt, "completion": options.completion}
    if column.language and (found_name := translation.find_column(profiles, column, named.get(column.role, ""))):
        return found_name
    if _of_kind(profiles, "audio") and (column.kind == "audio" or column.role == "completion"):
        named = {"input": _of_kind(profiles, "audio")[0], "completion": options.completion or options.text}
        if column.name in _of_kind(profiles, "audio"):
            del named["input"]
    given = named.get(column.role, "") if alone else ""
    if column.role in ("prompt", "completion"):
        given = translation.resolve(profiles, given)
    if given or column.name in profiles:
        return given or column.name
    similar = [name for name in profiles if name.casefold() == column.name.casefold()]
    if similar:
        return similar[0]
    if column.role == "label":
        return find_label(profiles, options)
    if not alone or column.kind in ("number", "category"):
        return ""
    kinds = ("image", "array") if column.kind in ("image", "array") else (column.kind,)
    assigned = assign(profiles, options, declared=profiles, omitted=bookkeeping.find(profiles)).items()
    found = [name for name, (kind, role) in assigned if kind in kinds and role == column.role]
    return found[0] if len(found) == 1 else ""


def _generation(profiles: Profiles, options: ReadOptions) -> Roles:
    """Return the roles for conversations or for prompts with completions, if the data has them."""
    explicit = options.prompt or options.completion
    labeled = _named(profiles, LABELS[0])
    chats = [] if labeled else _named(profiles, ("messages", "conversations"))
    speakers = _named(profiles, _SPEAKERS) if _named(profiles, ("assistant",)) else []
    prompts = _named(profiles, _PROMPTS) or speakers or _histories(profiles)
    if not chats and len(_named(profiles, ("prompt", "completion"))) != 2:
        answers = _named(profiles, list(chain(*_COMPLETIONS)))
        halves = [*prompts, *_histories(profiles), *answers] if answers and prompts else []
        # Beside a label or a response, a conversation that is written as text may be just that: a text.
        may_be_text = answers or any(_named(profiles, tier) for tier in LABELS)
        found = _of_kind(profiles, "messages") if may_be_text else _chats(profiles)
        chats = [name for name in found if name not in halves]
    if options.messages or (chats and not explicit):
        return _given(profiles, options.messages or _single(chats, "--messages"), "messages", "input")
    # A yes or no beside a prompt and its completion is a thumb up or down, as in TRL's unpaired preferences.
    responses = [name for name in _named(profiles, _COMPLETIONS[0]) if profiles[name].kind != "number"]
    if labeled and prompts and responses and row_flags.are_verdicts(profiles[labeled[0]].names):
        labeled = []
    if not explicit and (labeled or _of_kind(profiles, "image")):
        return {}
    if not explicit and not prompts:
        return _source_and_target(profiles)
    completion = options.completion or _one(profiles, _COMPLETIONS, "--completion")
    prompt = options.prompt or ",".join(name for name in prompts if name != completion)
    if prompt and completion:
        roles = _given(profiles, prompt, "text", "prompt") | _given(profiles, completion, "text", "completion")
        for name in roles.keys() & {*_chats(profiles), *_histories(profiles)}:
            roles[name] = "messages", roles[name][1]
        return roles
    if explicit:
        raise _unclear("the prompt or completion", profiles, "both --prompt and --completion")
    return _source_and_target(profiles)


def _source_and_target(profiles: Profiles) -> Roles:
    """Return the roles of a text and its translation or summary, if the data has them."""
    strings = [name for name in _of_kind(profiles, "text", "category") if profiles[name].counts["word"]]
    documents = _named(strings, _DOCUMENTS)
    sources = documents or _named(strings, _SOURCES)  # next to a document, "source" says where it is from
    targets = _named(strings, _TARGETS)
    if not sources or not targets:
        return {}
    target = profiles[targets[0]]
    is_varied = 2 * len(target.names) > min(target.max_names, target.counts["word"])
    is_text = target.is_prose or (is_varied and not documents)
    has_label = any(_named(profiles.keys() - {targets[0]}, tier) for tier in LABELS)
    if has_label or target.has_lists or (targets[0].lower() == "target" and not is_text):
        return {}
    return {_single(sources, "--prompt"): ("text", "prompt"), _single(targets, "--completion"): ("text", "completion")}


def _conversation_context(profiles: Profiles, roles: Roles) -> Roles:
    """Return the roles of the further columns that precede a prompt: a system prompt, tools and earlier turns."""
    others = {name: profile for name, profile in profiles.items() if name not in roles}
    context: Roles = dict.fromkeys(
        _named(_of_kind(others, "text", "category"), _SYSTEM_PROMPTS)[:1], ("text", "system")
    )
    # A column of plain words, such as the tools of a trade, holds no schemas.
    tools = [name for name in _named(others, _TOOLS) if all(each[0] in "[{" for each in others[name].names)]
    context |= dict.fromkeys(tools[:1], ("text", "tools"))
    return context | dict.fromkeys(_histories(others), ("messages", "prompt"))


def _chats(profiles: Profiles) -> list[str]:
    return [name for name, profile in profiles.items() if profile.has_messages]


def _histories(profiles: Profiles) -> list[str]:
    """Return the columns of earlier turns. A `history` that is no list, such as a patient's, is an ordinary text."""
    return [name for name in _named(profiles, _HISTORIES) if all(each[0] == "[" for each in profiles[name].names)]


def _inputs(profiles: Profiles, declared: Collection[str], *, has_label: bool) -> Roles:
    """Return the inputs: an image, or else one or two texts, or else all numbers, dates, categories and arrays."""
    pictures = _of_kind(profiles, "image")
    if pictures:
        return {_single(pictures, "--image"): ("image", "input")}
    words = _of_kind(profiles, "text", "category")
    strings = [name for name in words if profiles[name].counts["word"] and not profiles[name].has_dates]
    candidates = (_named(strings, names) for names in _PAIRS)
    pair = next((found for found in candidates if len(found) == 2), [])
    texts = pair or _named(profiles, ("text",)) or _named(strings, _TEXTS)
    if not texts:
        nested = _nested(strings, _TEXTS)
        texts = [name for name in strings if profiles[name].is_prose or len(profiles) == 1 or name == nested]
        if texts and not has_label and len(profiles) > 1:
            raise _unclear("the target", profiles, "--label, or --prompt and --completion, or --text for plain text")
    if len(texts) > 2:
        others = f", or {spell_option('--drop', *texts)} to use the other columns" if len(profiles) > len(texts) else ""
        raise _unclear("the input", texts, f"--text with one or two of them{others}")
    if texts:
        return dict.fromkeys(texts, ("text", "input"))
    kinds: dict[str, Kind] = {name: profile.kind for name, profile in profiles.items()}
    kinds |= {name: "number" for name in words if profiles[name].has_dates and name not in declared}
    return {name: (kind, "input") for name, kind in kinds.items() if kind in ("number", "category", "array")}


def _given(profiles: Profiles, option: str, kind: Kind, role: Role) -> Roles:
    """Return the roles of the columns that the value of an `option` names. Texts may be several, as in A,B."""
    if not option:
        return {}
    names = option.split(",") if kind == "text" and role != "completion" and option not in profiles else [option]
    require_columns(names, profiles)
    return dict.fromkeys(names, (kind, role))


def require_columns(names: Iterable[str], present: Iterable[str]) -> None:
    """Raise InvalidDataError unless all `names` are among a table's `present` columns."""
    absent = sorted(set(names).difference(present))
    if absent:
        raise InvalidDataError(f"there is no column {absent[0]!r}", expected=f"one of {abbreviate(list(present), 20)}")


def _named(columns: Iterable[str], names: Sequence[str]) -> list[str]:
    return [column for name in names for column in columns if column.lower().replace(" ", "_") == name]


def _nested(columns: Iterable[str], names: Sequence[str]) -> str:
    """Return the only column whose path, such as data.text, ends with one of the `names`, or else ""."""
    found = [column for column in columns if column.lower().rpartition(".")[2] in names]
    return found[0] if len(found) == 1 else ""


def _of_kind(profiles: Profiles, *kinds: Kind) -> list[str]:
    return [name for name, profile in profiles.items() if profile.kind in kinds]


def _one(columns: Iterable[str], tiers: Sequence[Sequence[str]], option: str) -> str:
    """Return the column with a name from the first of the `tiers` that has any, or "". Several are ambiguous."""
    for tier in tiers:
        found = _named(columns, tier)
        if found:
            return _single(found, option)
    return ""


def _single(candidates: list[str], option: str) -> str:
    if len(candidates) > 1:
        raise _unclear(f"the {option.removeprefix('--')}", candidates, option)
    return candidates[0]


def _unclear(what: str, columns: Iterable[str], option: str) -> InvalidDataError:
    return InvalidDataError(
        f"cannot tell which column is {what} ({abbreviate([*columns], 40)})", remedy=f"pass {option}"
    )


def _refuse_other_tasks(profiles: Profiles) -> None:
    """Recognize data that jobs cannot train on, which could otherwise pass for plain text."""
    names = {name.lower().partition(".")[0] for name, profile in profiles.items() if profile.kind != "number"}
    if names.intersection(_ANNOTATIONS) and "text" in names and not any(_named(profiles, tier) for tier in LABELS):
        raise unsupported_task_error("spans or other structured annotations", _NAME_COLUMNS)
    for task, layouts in _OTHER_TASKS.items():
        if any(layout <= names for layout in layouts):
            raise unsupported_task_error(task, _NAME_COLUMNS)
    for name, profile in profiles.items():
        if name.lower() == "audio" and profile.first.keys() & {"nested", "array"}:
            raise InvalidDataError(
                f"column {name!r} holds no readable speech",
                expected='paths of audio files, their bytes, or {"array": [...], "sampling_rate": 16000}',
            )

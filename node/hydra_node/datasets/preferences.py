"""The columns in which a dataset stores preference pairs: a prompt, the answer that people chose, and the other one.

This is the conversational format of TRL's `DPOTrainer`. The chosen answer has the role of a completion, so whatever
reads prompts with completions, such as a chat job, can also read pairs.
"""

from collections.abc import Iterable

from hydra_node.datasets.columns import Column

PROMPT = Column("prompt", "messages", "prompt")
"""All messages before the answers, including any system prompt and earlier turns."""
CHOSEN = Column("chosen", "messages", "completion")
"""The preferred answer, which is usually one message of the assistant."""
REJECTED = Column("rejected", "messages", "rejected")
"""The other answer."""
TOOLS = Column("tools", "text", "tools")
"""The JSON schemas of the tools that the assistant may call. Most datasets lack this column."""
COLUMNS = (PROMPT, CHOSEN, REJECTED)


def has_pairs(columns: Iterable[Column]) -> bool:
    """Return whether rows with these columns are preference pairs."""
    return any(column.role == "rejected" for column in columns)

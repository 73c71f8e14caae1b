"""What protects a job's model from a cheating trainer, in the words of the job's plan and of its model card.

Recomputing a sample of the steps makes skipped work unprofitable, so it protects the pay. It misses most single lies,
so only recomputing every step, or trusting somebody's choice of trainers, protects the model.
"""

from enum import Enum


class Assurance(Enum):
    """The strongest reason to believe that no trainer has put a false gradient into a job's model.

    Validators have recomputed every step, the sponsor has named the trainers, a host has admitted them, or there is
    none.
    """

    REPLAYED = "replayed"
    NAMED_TRAINERS = "named trainers"
    ADMITTED_TRAINERS = "admitted trainers"
    NONE = "none"

    @classmethod
    def of(cls, *, is_fully_replayed: bool, names_trainers: bool, is_hosted: bool) -> Assurance:
        """Return a job's strongest assurance, given whether every step is recomputed and who chooses trainers."""
        if is_fully_replayed:
            return cls.REPLAYED
        if names_trainers:
            return cls.NAMED_TRAINERS
        if is_hosted:
            return cls.ADMITTED_TRAINERS
        return cls.NONE


PLAN_WORDING = {
    Assurance.REPLAYED: "every step will be replayed, so you get a verified model if the committee is honest",
    Assurance.NAMED_TRAINERS: "you name the trainers, and must trust them, since not every step will be replayed",
    Assurance.ADMITTED_TRAINERS: (
        "the host admits the trainers, and you must trust them, since not every step will be replayed"
    ),
    Assurance.NONE: (
        "anyone can train and not every step will be replayed, so a stranger can poison the model. "
        "To prevent false updates, list the trainers in --trainer or pass --audit-rate 1"
    ),
}
CARD_WORDING = {
    Assurance.REPLAYED: (
        "**Verified model:** every step was replayed, provided that the committee was honest. That excludes a false "
        "update, but not a leader that biased the model by leaving samples out."
    ),
    Assurance.NAMED_TRAINERS: (
        "**The sponsor named the trainers.** Nothing shows that every step was replayed, so the model is as "
        "trustworthy as they are, and as anybody to whom they passed work."
    ),
    Assurance.ADMITTED_TRAINERS: (
        "**A host admitted the trainers.** Nothing shows that every step was replayed, so the model is as "
        "trustworthy as that host and the members of its network."
    ),
    Assurance.NONE: (
        "**Anyone could train this model.** Nothing shows that every step was replayed, so it may contain a "
        "stranger's false update, such as a backdoor."
    ),
}

"""The rules of a campaign, in which a sponsor pays contributors for rows of data and validators score those rows.

Start at `policy`, the document in which the sponsor says what it collects. An *item* is one encoded row, and a
*submission* is the items that a contributor sends at once.

- Defining a campaign: `table_conversion` derives columns and items from a user's files, `prompts` holds what
  contributors read or answer, `wanted_groups` parses the groups that earn a bonus, and `capacity` sizes the campaign
  for its validators.
- Submitting: `budget_queue` and `invitations` tell how much room is left, `prompt_assignment` chooses a contributor's
  next prompts, and `custody` confirms that validators hold a submission.
- Scoring: `row_view` reduces an item to what the scorer compares, and `languages` and `unchecked_cases` determine what
  it cannot judge. `arrival_checks` and `clip_quality` give advice while the campaign is open. `agreement` rates
  people who judge answers.
- Results: `scores` is the validators' report, `coverage` counts its items by group, `documents` downloads a policy or a
  report, and `schedule` estimates when the campaign pays.

The scorer itself is in `hydra_validator.scoring`. This package may import `chain`, `ipfs`, `p2p` and `datasets`, but
nothing about training.
"""

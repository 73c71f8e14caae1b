"""A *campaign* is a paid call for data: one round of escrow for a `collection`. Start at `create.open_campaign`.

- **Opening.** A `request` says what to collect. It has a *reference set*, which is the sponsor's clean examples against
  which validators score submissions, or *prompts*, such as sentences to read aloud, or both. `reference`, `prompts`,
  `sentences` and `free_speech` read and check these. `invitations` and `invitation_links` admit trusted contributors.
  `judging` opens a campaign in which people judge the `answer_pairs` of a file or of models.
- **Submitting.** `stages` is the state machine of commit and reveal. `contributing` drives it for a wallet, and the
  package `gateway` for browsers.
- **Following.** `follow` has `intake` record the submissions, checks and scores in the collection that `reviews` finds.
  `exchange` connects a member's collection with the host's. `snapshots` builds a dataset without a chain, and
  `data_sources` lets any command name one as `campaign:N`.
- **On a host**, `rounds` connects a collection with its campaigns, `continuing` opens the next one, `closing` ends one,
  and `editing` changes the sentences.
"""

"""A sponsor's side of a *campaign*, which is a paid call for data. Start at `create.open_campaign`.

A `request` says what to collect. It has a *reference set*, which is the sponsor's clean examples against which
validators score submissions, or *prompts*, such as sentences to read aloud, or both. `reference`, `prompts` and
`sentences` read and check these, and `create` opens the campaign on chain. `invitations` admits trusted contributors.
`free_speech` has the prompts for people who do not read.

`follow` then downloads what arrives into the `review`, and builds the dataset from what that keeps. `data_sources` lets
any command name this dataset as `campaign:N`. On a host, `transcribed` adds what people have written down.
"""

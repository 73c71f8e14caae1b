"""The review of a collection's items, from the first submission on. It changes the dataset, and never the pay.

1. `scores` has the validators' result. `screening` searches the items for personal data, and for hate speech with the
   model in `moderation`. `marking` notes which submissions contradict the others, for which `comparing` turns items
   into the arrays of `contradictions`.
2. On a hosted network, people listen to one another's recordings and cast `votes`.
3. The sponsor browses the items in `submissions`, and makes `decisions`: to drop, restore or correct an item. `display`
   makes items safe to look at.

Each finding, vote and decision is an entry in the collection's record, and `collection.status` says what follows from
them. `earlier` reads the databases in which releases before 0.8 kept a review.
"""

"""Optimizers whose updates have the same bits on every machine: SGD, AdamW and Muon.

`optimizers` has the update rules and the learning rate schedules, `muon` the orthogonalization of LoRA matrices, and
`loops` the compiled inner loops. The package may import `exact` and `spec`. Start reading at `optimizers`.
"""

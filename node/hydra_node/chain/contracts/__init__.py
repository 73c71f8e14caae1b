"""What the rest of Hydra does with the contracts. Start reading at `client`. May import all of `chain` but `rewards`.

`actions` pays, `lifecycle` follows a job, and `plan`, `deploy` and `verification` create and check a deployment.
"""

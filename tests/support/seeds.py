"""The seed of randomized tests: fixed in `make test` and CI, fresh in `make verify`."""

import os

SEED = int(os.environ.get("HYDRA_SEED", "1"))

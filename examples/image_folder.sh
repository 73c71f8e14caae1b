#!/usr/bin/env bash
# An image campaign. Each participant has an ImageFolder layout with one directory per class, e.g. 3-cat/0001.png.
# Run from the repository root after `make install`. All output goes to build/images.
set -euo pipefail
. .venv/bin/activate
export HYDRA_HOME=$PWD/build/images HYDRA_PASSWORD="only for trying out" OMP_NUM_THREADS=1
trap 'kill $(jobs -p) 2>/dev/null; hydra-node devnet down' EXIT

# Sample images: scikit-learn's digits, split between the sponsor and the contributor.
python - <<'PYTHON'
from pathlib import Path
from PIL import Image
from sklearn.datasets import load_digits

digits = load_digits()
for owner, indices in {"sponsor": range(200), "ada": range(200, 400)}.items():
    for index in indices:
        folder = Path("build/images") / owner / str(digits.target[index])
        folder.mkdir(parents=True, exist_ok=True)
        Image.fromarray((digits.images[index] * 15).astype("uint8")).save(folder / f"{index}.png")
PYTHON

hydra-node devnet up --port 0
for name in sponsor vera ada; do
    hydra-node wallet new $name
    hydra-node devnet fund $name
done
hydra-validator run --wallet vera --stake "300 HYDRA" --yes &
hydra-node campaign create --wallet sponsor --reference build/images/sponsor --title "digits as pictures" --scale 255 \
    --reward "100 HYDRA" --commit-seconds 150 --reveal-seconds 60 --yes &
until hydra-node campaign show 1 > /dev/null 2>&1; do sleep 1; done
hydra-node campaign show 1
hydra-node data submit --wallet ada --campaign 1 --file build/images/ada --yes

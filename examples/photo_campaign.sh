#!/usr/bin/env bash
# On a private devnet: a photo campaign, its dataset, a paid fine-tune on that dataset, and the exported model.
#
#     examples/photo_campaign.sh REFERENCE CONTRIBUTED OUT
#
# REFERENCE and CONTRIBUTED hold a few hundred photos each, in one subfolder per class. OUT must not exist; it receives
# `dataset`, `model` and `logs`. Activate the environment first: . .venv/bin/activate
set -euo pipefail
reference=${1:?the reference photos} contributed=${2:?the contributed photos} out=${3:?a new folder}
mkdir "$out" "$out/logs"
HYDRA_HOME=$(realpath "$out")/home
export HYDRA_HOME HYDRA_PASSWORD="only for trying out" OMP_NUM_THREADS=1
trap 'kill $(jobs -p) 2>/dev/null; hydra-node devnet down' EXIT

# Print a field of an event as soon as a background command has logged it, or fail when that command has exited.
await() {
    local pid=$1 log=$2 event=$3 field=$4
    grep -m 1 "\"event\": *\"$event\"" <(tail -n +1 -F --pid "$pid" "$out/logs/$log" 2>/dev/null) |
        python -c "import json; print(json.loads(input())['$field'])"
}

hydra-node devnet up --bare --port 0
for name in sponsor validator contributor trainer; do
    hydra-node wallet new $name
    hydra-node devnet fund $name
done
hydra-validator run --wallet validator --stake "900 HYDRA" --yes --json > "$out/logs/validator" &
await $! validator staked message

hydra-node campaign create --wallet sponsor --reference "$reference" --title photos --reward "100 HYDRA" \
    --items 500 --max-items 500 --commit-seconds 100 --yes --json > "$out/logs/sponsor" &
sponsor=$!
campaign=$(await $sponsor sponsor campaign_created campaign)
hydra-node job show "$campaign"
hydra-node data submit --wallet contributor --campaign "$campaign" --file "$contributed" --wait --yes
dataset=$(await $sponsor sponsor dataset cid)
wait $sponsor
hydra-node dataset pull "$dataset" --wallet sponsor --out "$out/dataset"

hydra-node stake-and-train --wallet trainer --stake "200 HYDRA" --yes --json > "$out/logs/trainer" &
trainer=$!
printf '%s\n' 'head-only = true' 'image-size = 112' > "$out/job.toml"
hydra-node job create --wallet sponsor --model facebook/dinov2-small --data "$dataset" --epochs 1 \
    --file "$out/job.toml" --batch 8 --min-trainers 1 --reward "100 HYDRA" --yes
earned=$(await $trainer trainer claimed amount_wei)
awk -v wei="$earned" 'BEGIN { printf "the trainer claimed %.2f HYDRA\n", wei / 1e18 }'
hydra-node job export $((campaign + 1)) --wallet sponsor --out "$out/model"

"""The Hydra validator: scores data campaigns, audits training jobs and votes in disputes."""

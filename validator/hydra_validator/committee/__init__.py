"""The committee protocol: acceptance, votes and appeals, for every kind of job."""

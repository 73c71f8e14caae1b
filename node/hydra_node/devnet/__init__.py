"""A local development network: chain, contract deployment, bootstrap peer and process supervision."""

# A validator, a bootstrap peer and a gateway on one Linux host. See docs/how-to/testnet.md.
# This file has been linted, but never run.
name: hydra

x-service: &service
  build: .
  init: true
  restart: unless-stopped
  stop_grace_period: 30s
  # Peers and browsers are rate-limited by address, which Docker's port proxy can hide.
  network_mode: host
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  logging:
    driver: local

x-network: &network
  HYDRA_RPC: ${HYDRA_RPC:?set it in .env to your JSON-RPC URL}
  HYDRA_BOOTSTRAP: ${HYDRA_BOOTSTRAP:-}
  HYDRA_DEPLOYMENT: /run/secrets/deployment
  HYDRA_PASSWORD_FILE: /run/secrets/password

services:
  bootstrap:
    <<: *service
    command: hydra-node volunteer start --no-train --foreground --listen 0.0.0.0:4001
    volumes: ["bootstrap:/data"]

  validator:
    <<: *service
    # Without --stake, which would stake more of the wallet after a slashing whenever the container restarts.
    command: hydra-validator run --wallet validator --listen 0.0.0.0:4002 --announce ${PUBLIC_IP:?set it in .env}
    environment: *network
    secrets: [deployment, password]
    volumes: ["validator:/data"]

  gateway:
    <<: *service
    command: hydra-node gateway --wallet gateway --listen 0.0.0.0:4003 --web ${GATEWAY_WEB:-127.0.0.1:8480}
    environment: *network
    secrets: [deployment, password]
    volumes: ["gateway:/data"]

secrets:
  deployment:
    file: secrets/network.json
  password:
    file: secrets/password

volumes:
  bootstrap:
  validator:
  gateway:

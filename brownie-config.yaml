# Brownie runs with HOME=.home, where scripts/brownie_home.py configures the solc from npm and a free port for Ganache.
project_structure:
  build: build/brownie
  interfaces: build/interfaces
  reports: build/reports
  contracts: contracts
  scripts: scripts
  tests: tests/contracts

compiler:
  evm_version: paris
  solc:
    version: 0.8.28
    optimizer:
      enabled: true
      runs: 200
    remappings:
      - "@openzeppelin=node_modules/@openzeppelin"
      - "@kevincharm=node_modules/@kevincharm"

networks:
  default: hydra-test
  development:
    gas_limit: 30000000
    gas_price: 2000000000
    reverting_tx_gas_limit: false

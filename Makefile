# `make demo` and `make test` need only Python (with venv), Node.js 26, git and make. `make help` lists the targets.
# Targets that start with an underscore are steps of the others.

PYTHON ?= python3
PIP_ARGS ?=
TORCH ?= cpu
CHAIN ?= embedded
SEED ?= 1
MINUTES ?= 60
NETWORK ?= hosted
WORKERS ?= 2

MAKEFLAGS += --no-print-directory
# Tests start hundreds of Python processes. Without a bytecode cache, each compiles everything that it imports.
unexport PYTHONDONTWRITEBYTECODE

VENV := .venv
PY := $(VENV)/bin/python
LOCK := requirements.lock
# Any Python can install uv, which then finds or downloads the one that .python-version names.
TOOLS := .venv-tools
PIP := $(TOOLS)/bin/python -m pip --quiet --disable-pip-version-check
UV := $(TOOLS)/bin/uv
UV_INSTALL := $(UV) pip install --quiet $(PIP_ARGS)
# brownie keeps its state in HOME: give it one inside the checkout.
BROWNIE_TEST := HOME="$(CURDIR)/.home" PATH="$(CURDIR)/.home/bin:$$PATH" .venv-contracts/bin/brownie test
PYTEST = HYDRA_SEED=$(SEED) $(PY) -m pytest --hypothesis-seed=$(SEED)
# Whole files go to each worker, in the order given.
DISTRIBUTION = loadfile
PARALLEL = -n $(WORKERS) --dist $(DISTRIBUTION) --no-loadscope-reorder --junitxml=build/junit/$@.xml
DURATIONS := --durations=0 --durations-min=20
TESTS := tests/toolchain tests/attacks tests/faults tests/browser tests/integration tests/sweeps tests/unit benchmarks/tests
# These score whole campaigns, simulate whole jobs or plan whole models, so they run with the integration tests.
WHOLE_RUNS := $(addprefix tests/unit/,validator/scoring validator/audit validator/test_simulated_jobs.py \
	allreduce/test_simulator.py allreduce/replication/test_learner.py allreduce/replication/test_saturated_links.py \
	allreduce/replication/test_state_transfer.py batching/test_packing.py models/test_memory_plan.py \
	allreduce/test_leaving.py allreduce/replication/test_roster.py protocol/campaigns/test_kinds.py)
SOURCES := node validator tests benchmarks harness examples scripts
LINT := style layers types javascript
# The longest part of the gate starts first.
GATE_PARTS := unit $(LINT) contracts
PARTS := $(GATE_PARTS)
VERIFY_PARTS := gate demo $(shell $(PYTHON) -I tests/support/parts.py)
# A name without its number, such as `attacks`, selects all parts of that suite.
UNKNOWN_PARTS = $(strip $(foreach name,$(PARTS),$(if $(filter $(name) $(name)-%,$(VERIFY_PARTS)),,$(name))))
RELEASE := build/release
REHEARSAL := build/rehearsal

# Each file records that an environment is installed.
LIBRARIES := $(VENV)/.installed
RUNTIME := $(VENV)/.compiled
DEV := $(VENV)/.dev
CLUSTER := $(VENV)/.cluster
NODE := node_modules/.installed
BROWNIE := .venv-contracts/.installed
SLITHER := .venv-slither/.installed
WINE := build/windows/.installed
ARM := build/arm/.installed
OTHERS := .venv-others/.installed

.PHONY: help demo test install lint verify parts test-installed test-attacks test-phones rehearsal chaos generate docs bench \
	test-windows test-arm release clean data _unit _integration $(LINT:%=_%) _contracts _smoke _forge _installed

help:
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "make %-14s %s\n", $$1, $$2 }' Makefile

# --- demos ------------------------------------------------------------------------------------------------------------

# Only the command line sets these: other programs use the same names in the environment.
DATA :=
MODEL :=
# A stranger may have named the file. So neither the shell nor make may expand it, as make would to export it.
unexport DATA MODEL
option = $(if $(value $(2)),$(1) '$(subst ','\'',$(value $(2)))')

demo: $(RUNTIME) $(if $(filter ganache anvil,$(CHAIN)),$(NODE) $(BROWNIE)) ## buy data and train among cheats (SEED=n CHAIN=ganache), or on your own (DATA=path MODEL=name ARGS=options)
	$(PY) -m examples.demo --chain $(CHAIN) --seed $(SEED) $(call option,--data,DATA) $(call option,--model,MODEL) $(ARGS)

# --- tests ------------------------------------------------------------------------------------------------------------

test: install ## the gate: lint, types, unit tests, and the contracts on Ganache (PARTS=names runs fewer)
	@$(PY) -m scripts.gate $(PARTS)

lint: $(NODE) ## style, import layers and types, for Python and JavaScript
	@$(MAKE) $(LINT:%=_%)

ifneq ($(origin SEED),command line)
verify: SEED := $(shell $(PYTHON) -c 'import random; print(random.randrange(2, 10**6))')
endif
verify: PARTS = $(VERIFY_PARTS)
verify: ## the gate and every slow test, with a fresh seed (PARTS=names runs fewer, SEED=n replays)
	$(if $(UNKNOWN_PARTS),$(error there is no part $(UNKNOWN_PARTS); choose from: $(VERIFY_PARTS)))
	@echo "verify: seed $(SEED)"
	@$(MAKE) install
	@failed=; for part in $(filter $(PARTS) $(PARTS:=-%),$(VERIFY_PARTS)); do \
		started=$$(date +%s); \
		$(MAKE) _verify-$$part SEED=$(SEED) || failed="$${failed:+$$failed }$$part"; \
		echo "verify: $$part took $$(($$(date +%s) - started)) s"; \
	done; \
	test -z "$$failed" || { echo "verify: failed; replay with: make verify SEED=$(SEED) PARTS='$$failed'"; exit 1; }
	@echo "verify: passed with seed $(SEED)"

parts: ## list the parts of make verify
	@echo $(VERIFY_PARTS)

test-installed: $(DEV) ## install the last commit as the README says, with the newest libraries, and use it
	$(PYTEST) --junitxml=build/junit/$@.xml $(DURATIONS) tests/toolchain/test_installed.py $(ARGS)

test-attacks: $(NODE) ## play the known attacks on the protocol and print who gains and who loses
	$(PYTEST) $(PARALLEL) tests/attacks tests/unit/validator/test_limits.py

test-phones: $(NODE) ## emulated phones give photos and train a paid job through a gateway (needs Chromium)
	$(PYTEST) -rP tests/browser/gateway

rehearsal: $(NODE) $(REHEARSAL)/.installed ## friends run a network while their machines fail (needs root; NETWORK=hosted|public SEED=n MINUTES=60)
	$(if $(filter hosted public,$(NETWORK)),,$(error there is no network $(NETWORK); choose hosted or public))
	HYDRA_NETWORK=$(NETWORK) HYDRA_MINUTES=$(MINUTES) HYDRA_EXPECTED_SKIPS= $(PYTEST) -s -m stress tests/rehearsal

test-windows: $(WINE) ## under Wine: the unit tests, and a Windows trainer, contributor and sponsor in paid jobs
	HYDRA_SEED=$(SEED) build/windows/python -m pytest --hypothesis-seed=$(SEED) $(PARALLEL) \
		-m "not slow and not stress" tests/unit --ignore tests/unit/validator
	$(PYTEST) tests/windows

test-arm: $(ARM) ## under QEMU: train on an emulated ARM processor, and compare the bits (ARGS="-k small" needs no models)
	$(PYTEST) -rPfEs -m stress tests/integration/compute/test_architectures.py $(ARGS)

chaos: $(NODE) ## the demo under injected faults (SEED=n MINUTES=60)
	HYDRA_MINUTES=$(MINUTES) $(PYTEST) -s -m stress tests/faults/demo/test_economy.py

_style:
	$(VENV)/bin/ruff check $(SOURCES)
	$(VENV)/bin/ruff format --check $(SOURCES)

_layers:
	$(VENV)/bin/lint-imports --no-cache

_types:
	$(VENV)/bin/mypy

_javascript:
	node_modules/.bin/biome check --error-on-warnings
	node_modules/.bin/tsc --project .
	node_modules/.bin/tsc --project scripts

_unit:
	$(PYTEST) $(PARALLEL) -m "not slow and not stress" tests/unit $(WHOLE_RUNS:%=--ignore %)

_integration:
	$(PYTEST) $(PARALLEL) -m "not slow and not stress" $(WHOLE_RUNS) tests/integration benchmarks/tests

# brownie's home is regenerated for each run, to pick a free port.
_contracts:
	$(PY) scripts/brownie_home.py
	$(BROWNIE_TEST) tests/contracts --network hydra-test --junitxml=build/junit/$@.xml

# Slow tests wait for blocks and timeouts about half of the time, so three workers fit on two cores.
_smoke: WORKERS = 3
_verify-%: WORKERS = 3

_smoke: install
	$(PYTEST) $(PARALLEL) $(DURATIONS) -m smoke $(filter-out tests/toolchain,$(TESTS))

# Forge has no timeouts, so it can use the time in which the demo waits.
_forge: install
	nice -n 19 env $(PYTEST) --junitxml=build/junit/$@.xml $(DURATIONS) -m smoke tests/toolchain

# `make verify` also installs a wheel, and compares the newest libraries with the locked ones.
_installed: install
	@$(MAKE) test-installed ARGS="-k 'not wheel and not locked'"

_verify-gate:
	@$(PY) -m scripts.gate $(GATE_PARTS) integration

# CI runs the demo on the embedded chain.
_verify-demo:
	$(MAKE) demo CHAIN=ganache

$(filter _verify-contracts%,$(VERIFY_PARTS:%=_verify-%)): $(SLITHER)
$(filter _verify-commands%,$(VERIFY_PARTS:%=_verify-%)): $(CLUSTER)
_verify-schedules: DISTRIBUTION = worksteal

_verify-%:
	$(PYTEST) $(PARALLEL) $(DURATIONS) --part=$* $(TESTS)

# --- installation -----------------------------------------------------------------------------------------------------

install: ## Hydra, the test tools, Ganache and brownie (TORCH=auto picks a build of torch for your GPU)
	@$(MAKE) --silent --jobs=3 $(RUNTIME) $(NODE) $(BROWNIE)

# Installs $(2) into the environment $(1). uv is many times faster, but only pip knows a mirror from pip's configuration.
install_into = $(UV_INSTALL) --python $(1) $(2) || \
	{ echo "uv has failed; trying pip"; $(PIP) --python $(1) install $(PIP_ARGS) $(2); }

# Installs the locked torch, or else $(2), into the environment $(1), without its dependencies.
# On Linux, the default build downloads 3 GB for CUDA.
define install_torch
	@$(UV_INSTALL) --python $(1) --no-deps --torch-backend $(TORCH) $(or $(2),-c $(LOCK) torch) || \
		$(if $(filter cpu,$(TORCH)),echo "found no CPU build of torch; the default build downloads 3 GB on Linux",exit 2)
endef

$(UV):
	@$(PYTHON) -c 'import venv, ensurepip' 2>/dev/null || \
		{ echo "this Python has no venv; on Debian and Ubuntu run: sudo apt-get install -y python3-venv"; exit 2; }
	@$(PYTHON) -m venv $(TOOLS)
	@$(PIP) install $(PIP_ARGS) -c $(LOCK) uv

$(VENV)/pyvenv.cfg: .python-version | $(UV)
	@$(UV) venv --quiet --clear --seed $(VENV)

$(LIBRARIES): pyproject.toml $(LOCK) $(VENV)/pyvenv.cfg
	@echo "Installing Hydra into $(VENV)"
	$(call install_torch,$(VENV))
	@$(call install_into,$(VENV),-c $(LOCK) -e '.[all]')
	@touch $@

$(RUNTIME): $(LIBRARIES)
	@echo "Compiling its kernels"
	@$(PY) -m scripts.precompile
	@touch $@

$(DEV): $(LIBRARIES)
	@echo "Installing the test tools"
	@$(call install_into,$(VENV),-c $(LOCK) -e '.[dev]')
	@touch $@

$(CLUSTER): $(DEV)
	@$(call install_into,$(VENV),-c $(LOCK) -e '.[cluster]')
	@touch $@

$(NODE): $(DEV) package.json package-lock.json
	@command -v npm >/dev/null || { echo "the contracts' tools need Node.js 26; install it from https://nodejs.org"; exit 2; }
	npm ci --engine-strict --ignore-scripts --no-audit --no-fund --loglevel=error
	@touch $@

# brownie pins all of its own dependencies. Its wheel hides failing asserts, so it is built from source.
$(BROWNIE): export BROWNIE_NOCOMPILE = 1
$(BROWNIE): $(VENV)/pyvenv.cfg
	$(UV) venv --quiet --clear $(@D)
	@$(call install_into,$(@D),--no-binary eth-brownie eth-brownie==1.22.2)
	@touch $@

$(WINE): $(DEV) scripts/wine.sh
	scripts/wine.sh
	@touch $@

$(ARM): $(DEV) scripts/arm.sh
	scripts/arm.sh
	@touch $@

# Each role of the rehearsal gets the wheel with only its own extra. The wheel is built from the source distribution.
$(REHEARSAL)/.installed: $(DEV) scripts/wine.sh $(wildcard $(shell git ls-files node validator 2>/dev/null)) \
		| $(REHEARSAL)/sponsor/.torch $(REHEARSAL)/validator/.torch
	$(UV) build --quiet --clear --python $(PY) --out-dir $(@D)/dist
	$(UV) venv --quiet --clear $(@D)/base
	$(call install_wheel,base,)
	$(call install_wheel,sponsor,[sponsor])
	$(call install_wheel,validator,[validator])
	scripts/wine.sh $(@D)/windows $(@D)/dist/*.whl
	@touch $@

install_wheel = $(UV_INSTALL) --compile-bytecode --python $(REHEARSAL)/$(1) -c $(LOCK) --reinstall-package hydra-node \
	"$$(echo $(REHEARSAL)/dist/*.whl)$(2)"

$(REHEARSAL)/%/.torch: | $(UV)
	$(UV) venv --quiet --clear $(@D)
	$(call install_torch,$(@D))
	@touch $@

$(SLITHER): | $(UV)
	$(UV) venv --quiet --clear $(@D)
	@$(call install_into,$(@D),slither-analyzer==0.11.6)
	@touch $@

# Baselines for the benchmarks. torchft has no build for Python 3.14, and it or hivemind fails with newer releases of
# torch and of the last two packages.
$(OTHERS): | $(UV)
	$(UV) venv --quiet --clear --no-project --python 3.13 $(@D)
	$(call install_torch,$(@D),torch==2.13.0)
	@$(call install_into,$(@D),torch==2.13.0 hivemind==1.1.12 torchft==0.2.0 'opentelemetry-sdk<1.40' 'grpcio-tools<1.80')
	@touch $@

# --- maintenance ------------------------------------------------------------------------------------------------------

# uv keeps every pin that still fits pyproject.toml. UPGRADE names the packages to move to their newest release.
generate: | $(UV) ## rebuild the generated files: lock file (UPGRADE=name), contract bindings, web libraries, WebAssembly, model and gas tables
	$(UV) pip compile pyproject.toml --extra dev --extra cluster --extra docs --output-file $(LOCK) \
		--universal --fork-strategy fewest $(UPGRADE:%=--upgrade-package %) \
		--no-annotate --custom-compile-command 'make generate' --quiet
	$(MAKE) install
	node scripts/compile.js
	$(PY) -m scripts.generate_bindings
	$(PY) -m scripts.model_table
	node scripts/vendor.js
	$(PY) -m scripts.webassembly
	$(PY) -m scripts.page_words
	$(PY) scripts/brownie_home.py
	HYDRA_GAS_TABLE=write $(BROWNIE_TEST) tests/contracts/test_jobs.py --network hydra-test

docs: $(DEV) ## build the documentation into build/site
	@$(call install_into,$(VENV),-c $(LOCK) -e '.[docs]')
	NO_MKDOCS_2_WARNING=1 $(PY) -m mkdocs build --strict --quiet
	@echo "open build/site/index.html"

data: $(RUNTIME) ## download the public datasets of the benchmarks and slow tests into build/data
	$(PY) -m scripts.fetch_data

bench: $(NODE) $(CLUSTER) $(OTHERS) ## after `make data`: run the benchmarks beside hivemind and torchft, and write build/benchmarks.md (ARGS=names)
	HYDRA_OTHERS="$(CURDIR)/.venv-others/bin/python" $(PY) -m benchmarks $(ARGS)

# Types are checked for the platforms that the tests do not run on. direct_url.json would put a local path into the SBOM.
release: $(DEV) ## build dist/ with an SBOM, and run the demo against the wheel in a clean environment
	for system in darwin win32; do \
		$(VENV)/bin/mypy -p hydra_node -p hydra_validator --platform $$system --cache-dir .mypy_cache/$$system || exit 1; done
	rm -rf dist $(RELEASE)
	$(UV) venv --quiet $(RELEASE)/tools
	@$(call install_into,$(RELEASE)/tools,build twine cyclonedx-bom pip-licenses)
	$(RELEASE)/tools/bin/python -m build --outdir dist
	$(RELEASE)/tools/bin/twine check --strict dist/*
	$(UV) venv --quiet $(RELEASE)/clean
	$(call install_torch,$(RELEASE)/clean)
	@$(call install_into,$(RELEASE)/clean,-c $(LOCK) "$$(echo dist/*.whl)[all]")
	rm $(RELEASE)/clean/lib/python*/site-packages/hydra_node-*.dist-info/direct_url.json
	$(RELEASE)/tools/bin/cyclonedx-py environment --no-validate --output-reproducible \
		$(RELEASE)/clean/bin/python --output-file dist/sbom.json
	$(RELEASE)/tools/bin/pip-licenses --python $(RELEASE)/clean/bin/python --with-urls --format markdown \
		--output-file dist/licenses.md
	cp $(LOCK) dist/
	$(RELEASE)/clean/bin/python -m examples.demo --out $(RELEASE)/demo-report.json

clean: ## remove environments, caches and build output, except your models in build/models
	test ! -d build || find build -mindepth 1 -maxdepth 1 ! -name models -exec rm -rf {} +
	rm -rf dist out cache reports .home .mypy_cache .ruff_cache .pytest_cache .hypothesis node_modules \
		$(VENV) $(TOOLS) .venv-contracts .venv-slither .venv-others node/*.egg-info

# Every target that needs packages creates .venv first, or brings it up to date.
SHELL := /bin/bash
.SHELLFLAGS := -eu -o pipefail -c
.DEFAULT_GOAL := help
.PHONY: help demo test test-long durations test-gpu pytest check lint format bench bench-kernels bench-finetune simulate soak soak-zero lowest newest front-ends official-scripts public-scripts docs venv-demo venv-dev pins clean

PYTHON ?= python3
ROUNDS ?= 10
RUN := .venv/bin/python
# Many tests wait for servers, leases and other processes, so three workers keep two cores busy.
# A worker that dies ends the run: its replacement could wait forever for the rest of its files.
WORKERS := -n 3 --dist loadfile --no-loadscope-reorder --max-worker-restart 0
PYTEST := $(RUN) -m pytest -rfEs --durations=15 $(WORKERS)
json = $(if $(JSON),--json '$(JSON)')

help:  ## List the targets.
	@grep -hE '^[a-z-]+:.*##' Makefile | sed -E 's/:[^#]*## /\t/' | expand -t 17

demo: venv-demo  ## Fine-tune a pretrained model alone and on two nodes; takes about five minutes. Options: JSON=FILE SEEDS=0,1,2 ARGS='--help'.
	$(RUN) -m demo $(json) $(if $(SEEDS),--seeds '$(SEEDS)') $(ARGS)

test: venv-dev  ## Run linters, type checks and the quicker tests. Options: ARGS='-k name'.
	@# mypy uses one core, so the tests begin meanwhile.
	@$(MAKE) --no-print-directory -j2 lint pytest

test-long: venv-dev  ## Run the tests that `make test` leaves to CI. Options: ARGS='-k name'.
	$(PYTEST) -m 'long and not soak' $(ARGS)

durations: venv-dev  ## Run the tests of both targets, and record how long each takes. Use two idle cores.
	$(PYTEST) --record-durations=tests/durations.json

test-gpu: venv-dev  ## Run the tests for CUDA on this machine's GPUs, instead of the emulation. Options: ARGS='-x'.
	$(RUN) -m tests.cuda --gpu $(ARGS)
	$(RUN) -m tests.cuda --gpu tests/cuda/on_device -m soak

pytest: venv-dev
	$(PYTEST) -m 'not long and not soak' $(ARGS)

check: lint  ## Run linters, type checks and the tests of the repository itself; takes a minute.
	$(RUN) -m pytest -q tests/test_layers.py tests/test_tidy.py tests/test_packaging.py tests/test_readme.py

lint: venv-dev
	$(RUN) -m ruff check
	$(RUN) -m ruff format --check
	$(RUN) -m mypy

format: venv-dev  ## Format the sources and fix what the linter can fix.
	$(RUN) -m ruff check --fix
	$(RUN) -m ruff format

bench-kernels: venv-dev  ## Measure the merge's arithmetic against a memory copy. Options: JSON=FILE.
	$(RUN) benchmarks/kernels.py $(json) $(ARGS)

bench: venv-dev  ## Time each feature beside its baseline; needs root's rights. Options: ARGS='--help'.
	$(RUN) -m benchmarks.features $(ARGS)

bench-finetune: venv-dev  ## Measure the time to finish real fine-tunes; continues where it stopped. Options: DATA=FOLDER ARGS='--help'.
	$(RUN) -m benchmarks.finetune $(if $(DATA),--data '$(DATA)') $(ARGS)

simulate: venv-dev  ## Simulate random runs with faults and check the protocol's invariants. Options: SEEDS=1000 JSON=FILE.
	$(RUN) -m tests.simulator --seeds $(or $(SEEDS),1000) $(json) $(ARGS)

docs: venv-docs  ## Build the documentation in build/site.
	NO_MKDOCS_2_WARNING=1 $(RUN) -m mkdocs build --quiet
	@echo "Open build/site/index.html"

soak-zero: venv-dev  ## Run the tests with DeepSpeed and 8-bit optimizers.
	@# These packages change what the trainers import, so they stay out of .venv.
	DS_BUILD_OPS=0 DS_ACCELERATOR=cpu $(RUN) -m pip install -q --upgrade --no-deps --no-build-isolation --target build/zero -r requirements/zero.txt
	PYTHONPATH=build/zero $(RUN) -m pytest -q -m soak tests/zero

soak: soak-zero  ## Run the tests with DeepSpeed once, and the other slow tests several times. Options: ROUNDS=10.
	for round in {1..$(ROUNDS)}; do echo "soak round $$round of $(ROUNDS)"; $(RUN) -m pytest -q $(WORKERS) -m 'slow or soak' $(ARGS); done

lowest: venv-dev  ## Train through S3 with the lowest allowed versions of all dependencies. Options: ARGS=--lowest-torch.
	$(RUN) -m scripts.check_lowest_versions $(ARGS)

newest: venv-dev  ## Run the plugins' tests with the newest PyTorch and trainers. The next target installs the pins again.
	rm -f .venv/.installed-*
	$(RUN) -m pip install -q --upgrade torch torchvision transformers accelerate peft trl sentence-transformers lightning pytorch-lightning 'mlx[cpu]' mlx-lm
	$(RUN) -m pytest -rfE $(WORKERS) tests/{hf,lightning,mlx,split_work,core/launcher} $(ARGS)

front-ends: venv-dev  ## Install TRL, LLaMA-Factory, Axolotl, ms-swift and Unsloth, and fine-tune on two nodes with each. Options: DATA=FOLDER ARGS='--help'.
	$(RUN) -m benchmarks.commands $@ $(if $(DATA),--data '$(DATA)') $(ARGS)

official-scripts: venv-dev  ## Download example scripts of other projects, and fine-tune on two nodes with each. Options: as above.
	$(RUN) -m benchmarks.commands $@ $(if $(DATA),--data '$(DATA)') $(ARGS)

public-scripts: venv-dev  ## Run strangers' training scripts through `gradientmail compare`; use a container. Options: as above.
	$(RUN) -m benchmarks.public_scripts $(if $(DATA),--data '$(DATA)') $(ARGS)

venv-demo:
	@$(PYTHON) scripts/install_environment.py demo

venv-dev:
	@$(PYTHON) scripts/install_environment.py dev

venv-docs:
	@$(PYTHON) scripts/install_environment.py docs

pins: venv-dev  ## Write the installed versions to requirements/*.txt.
	$(RUN) scripts/pin_requirements.py

clean:  ## Delete .venv and all caches.
	rm -rf .venv .venv.lock .mypy_cache .ruff_cache .pytest_cache .hypothesis .import_linter_cache build dist

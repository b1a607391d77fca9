# make demo | test | slow [PART=2/4] | lint | docs | bench | mutants | audit RUN=DIR
# TORCH_SPEC: another torch (for example TORCH_SPEC=torch==2.6.0); PIP_ARGS: extra arguments for pip.
PYTHON ?= python3
VENV ?= .venv
TORCH_SPEC ?=
PIP_ARGS ?=
BIN := $(VENV)/bin
RUN ?= runs/demo

.PHONY: install dev demo test slow lint docs bench audit mutants clean

PIP := $(BIN)/pip install --quiet --disable-pip-version-check $(PIP_ARGS) $(if $(TORCH_SPEC),"$(TORCH_SPEC)",-c constraints.txt)

# Atoll and PyTorch. `dev` adds JAX and the tools for tests and docs.
install: $(VENV)/.installed
dev: $(VENV)/.dev

$(VENV)/.installed: pyproject.toml constraints.txt src/atoll/tensors/kernels.c
	$(PYTHON) -m venv $(VENV)
	$(PIP) -e ".[torch]"
	touch $@

$(VENV)/.dev: $(VENV)/.installed
	$(PIP) -e ".[torch,jax,dev]"
	touch $@

demo: install
	$(BIN)/python tools/demo.py

# Files side by side, one worker per core, no more than four: each starts runs of several processes.
test: lint docs
	$(BIN)/python -m pytest -m "not slow" -q -n logical --maxprocesses 4 --dist loadfile --no-loadscope-reorder

# PART=2/4 runs the second quarter.
slow: dev
	$(BIN)/python -m pytest -m slow --timeout=1200 $(if $(PART),--part "$(PART)")

lint: dev
	$(BIN)/ruff check .
	$(BIN)/ruff format --check --quiet .
	$(BIN)/mypy

# Into build/site. A broken link is an error; with --quiet it would be none.
docs: dev
	NO_MKDOCS_2_WARNING=1 $(BIN)/mkdocs build --strict

bench: dev
	$(BIN)/python -m benchmarks.speed.overhead

audit: install
	$(BIN)/python tools/audit.py $(RUN)

mutants: dev
	$(BIN)/python tools/mutants.py

clean:
	rm -rf $(VENV) build dist .pytest_cache .mypy_cache .ruff_cache .hypothesis

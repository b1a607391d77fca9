# make demo | test | check | slow | slow-GROUP | fuzz | mutants | oldest-torch | fake-gpu | newest-PROGRAM | wheel | lint | docs | bench | gpu | gpu-tiny | audit RUN=DIR
# TORCH_SPEC: another torch (for example TORCH_SPEC=torch==2.11.0); PIP_ARGS: extra arguments for pip.
PYTHON ?= python$(shell cat .python-version)
VENV ?= .venv
TORCH_SPEC ?=
PIP_ARGS ?=
BIN := $(VENV)/bin
RUN ?= runs/demo
SLOW := $(addprefix slow-,$(shell $(PYTHON) tests/groups.py))
NEWEST := $(addprefix newest-,torchtitan megatron-core maxtext)

.PHONY: install dev demo test check slow $(SLOW) fuzz mutants oldest-torch fake-gpu $(NEWEST) wheel lint docs bench gpu gpu-tiny audit clean

# Tests start hundreds of processes, and without cached bytecode each would compile Atoll again.
unexport PYTHONDONTWRITEBYTECODE

PIP := $(BIN)/pip install --quiet --disable-pip-version-check $(PIP_ARGS) $(if $(TORCH_SPEC),"$(TORCH_SPEC)",-c constraints.txt)

# Atoll and PyTorch. `dev` adds JAX and the tools for tests and docs.
install: $(VENV)/.installed
dev: $(VENV)/.dev

$(VENV)/.installed: pyproject.toml constraints.txt $(shell find src -name '*.c')
	$(PYTHON) -m venv $(VENV)
	$(PIP) -e ".[torch]"
	touch $@

$(VENV)/.dev: $(VENV)/.installed
	$(PIP) -e ".[torch,jax,dev]"
	touch $@

demo: install
	@$(BIN)/python tools/demo.py

# Each file starts runs of several processes, so there is one worker per core, and at most four.
PYTEST := $(BIN)/python -m pytest -q -n logical --maxprocesses 4 --dist loadfile --no-loadscope-reorder
OLDEST_TORCH = $(shell sed -n 's/^torch = \["torch>=\(.*\)"\]/\1/p' pyproject.toml)

# `make test` runs these paths, and `make check` runs all others.
CORE := $(addprefix tests/,common agent cli control method monitor network protocol storage syncer tensors \
	learner/machine learner/pytorch/checks learner/pytorch/optim learner/data/test_shared_rows.py \
	learner/ranks/test_union.py learner/test_recipe_share.py integrations/test_job.py \
	launcher/test_restart_policy.py launcher/test_repeated_command.py \
	launcher/test_nodes.py simulation/test_fuzz.py end_to_end/test_restart.py \
	test_architecture.py)

test: dev
	$(PYTEST) -m "not slow" $(CORE)

check: dev
	$(MAKE) --no-print-directory --jobs 2 --output-sync lint docs
	$(PYTEST) -m "not slow" $(addprefix --ignore=,$(CORE))

# The folder is emptied first, because pip would leave the packages of an earlier list in it.
$(VENV)/.titan: $(VENV)/.dev tests/scripts/titan/requirements.txt
	$(PIP) datasets tensorboard cloudpickle einops pillow requests
	rm -rf $(VENV)/titan
	$(BIN)/pip install --quiet --disable-pip-version-check $(PIP_ARGS) --no-deps --target $(VENV)/titan \
		-r tests/scripts/titan/requirements.txt
	touch $@

# megatron-core has no wheel for this Python, so build_helpers.py compiles its one native module.
$(VENV)/.slow: $(VENV)/.titan $(wildcard tests/scripts/*/requirements*.txt)
	$(PIP) -e ".[torch,jax,dev,slow]"
	$(BIN)/pip install --quiet --disable-pip-version-check $(PIP_ARGS) --upgrade --no-deps --target $(VENV)/megatron \
		--ignore-requires-python --python-version 3.12 --only-binary :all: -r tests/scripts/megatron/requirements.txt
	PYTHONPATH=$(VENV)/megatron $(BIN)/python tests/scripts/megatron/build_helpers.py
	$(BIN)/pip install --quiet --disable-pip-version-check $(PIP_ARGS) --upgrade --no-deps --target $(VENV)/olmo \
		-r tests/scripts/olmo/requirements.txt
	$(PYTHON) -m venv $(VENV)/maxtext
	$(VENV)/maxtext/bin/pip install --quiet --disable-pip-version-check $(PIP_ARGS) -e . \
		-r tests/scripts/maxtext/requirements.txt
	touch $@

slow: $(VENV)/.slow
	$(MAKE) --no-print-directory --jobs 1 --keep-going $(SLOW)

# The second pass runs even if the first fails. Exit status 5 means that a pass has no tests.
$(SLOW): slow-%: $(VENV)/.slow
	run() { $(PYTEST) --group=$* --timeout=900 "$$@" || [ $$? = 5 ]; }; \
	run -m "slow and not alone" --dist worksteal; status=$$?; \
	run -m "slow and alone" -n 0 && exit $$status

# The time of day gives every search new seeds. A failure prints the line that repeats it.
fuzz: dev
	$(BIN)/python -m tests.simulation fuzz --seed $$(date +%s) --seeds 2000
	$(PYTEST) -m "hypothesis and not slow" --hypothesis-profile nightly --timeout=900

mutants: dev
	$(BIN)/python tools/mutants.py

# This tests Atoll's own use of PyTorch, without trainers. The two warnings are about PyTorch's own deprecations.
oldest-torch:
	$(PYTHON) -m venv build/oldest
	build/oldest/bin/pip install --quiet $(PIP_ARGS) "torch==$(OLDEST_TORCH).*" -e . pytest pytest-timeout hypothesis
	build/oldest/bin/python -m pytest -q -m "not slow" tests/learner tests/tensors tests/end_to_end \
		--ignore tests/learner/jax --ignore-glob "*/gpu/test_tra*" --ignore-glob "*/test_cuda_faults.py" \
		-W "ignore:The epoch parameter" -W "ignore:You are using:FutureWarning"

# The stand-in GPU of tests/support/fake_gpu/. It needs g++ 12, and compiles against the headers of the installed PyTorch.
NATIVE := tests/support/fake_gpu/native
SITE_PACKAGES = $(shell $(BIN)/python -c "import sysconfig; print(sysconfig.get_path('platlib'))")
CXX_FOR_CUDA = $(CXX) -std=c++20 -O1 -shared -fPIC \
	$(addprefix -isystem $(SITE_PACKAGES)/,nvidia/cu13/include nvidia/nccl/include torch/include)
fake-gpu: dev $(VENV)/fake-gpu/libcuda.so.1 $(VENV)/fake-gpu/libkernels.so
slow-fake_gpu slow-fake_gpu-contract slow-examples $(addprefix slow-integrations-,jobs large programs): fake-gpu

# CUDA's headers include those of its compiler, which PyTorch does not install.
$(VENV)/.cuda-headers: $(VENV)/.installed
	$(PIP) nvidia-cuda-crt
	touch $@

$(VENV)/fake-gpu/libcuda.so.1: $(NATIVE)/runtime.cpp $(NATIVE)/nccl.cpp $(NATIVE)/runtime.h $(VENV)/.cuda-headers
	mkdir -p $(@D)
	$(CXX_FOR_CUDA) $(filter %.cpp,$^) -Wl,-soname,$(@F) -o $@

$(VENV)/fake-gpu/libkernels.so: $(NATIVE)/kernels.cpp $(NATIVE)/runtime.h $(VENV)/.cuda-headers
	mkdir -p $(@D)
	$(CXX_FOR_CUDA) $< -L$(SITE_PACKAGES)/torch/lib -ltorch_cpu -lc10 -lc10_cuda -o $@

# Runs a program's contract with its newest release, on top of the dependencies of the pinned one.
newest-torchtitan: CONTRACT := tests/fake_gpu/contract -k TestTorchtitan
newest-megatron-core: CONTRACT := tests/fake_gpu/contract -k TestMegatron
newest-maxtext: CONTRACT := tests/integrations/contract -k TestMaxText
$(NEWEST): newest-%: $(VENV)/.slow fake-gpu
	rm -rf build/newest
	$(BIN)/pip install --disable-pip-version-check $(PIP_ARGS) --no-deps --target build/newest \
		--ignore-requires-python --python-version 3.12 --only-binary :all: $* pybind11
	[ $* != megatron-core ] || PYTHONPATH=build/newest $(BIN)/python tests/scripts/megatron/build_helpers.py
	NEWEST_RELEASE=$(abspath build/newest) $(PYTEST) -n 0 -m slow $(CONTRACT)

# The wheel is built from the source package, and tested with a PATH that has no compiler.
wheel: dev
	rm -rf dist build/clean
	$(BIN)/python -m build
	$(BIN)/python -m venv build/clean
	PATH= build/clean/bin/pip install --quiet --disable-pip-version-check $(PIP_ARGS) --only-binary :all: dist/*.whl
	PATH= build/clean/bin/python tools/check_wheel.py

lint: dev
	$(BIN)/ruff check .
	$(BIN)/ruff format --check --quiet .
	$(BIN)/mypy

# Into build/site. A broken link is an error; with --quiet it would be none.
docs: dev
	NO_MKDOCS_2_WARNING=1 $(BIN)/mkdocs build --strict

# Writes docs/reference/speed.md. It needs an idle machine, and micromamba for torchft and a local bucket.
bench: $(VENV)/.titan
	$(BIN)/python -m benchmarks.table

# Writes docs/reference/gpu.md. PARTS chooses some of its parts. Only the installation needs the network.
# JAX's plugin for CUDA crashes without NVIDIA's driver, so only a machine with one gets it.
gpu: dev $(if $(wildcard /dev/nvidiactl /dev/dxg),$(VENV)/.torchft $(VENV)/.jax-cuda)
	$(BIN)/python -m benchmarks.gpu $(PARTS)

gpu-tiny: $(VENV)/.torchft
	$(BIN)/python -m benchmarks.gpu --tiny $(PARTS)

$(VENV)/.torchft: $(VENV)/.dev
	@echo "Installing torchft with its own Python and PyTorch, which takes 6 GB."
	$(BIN)/python -c "from benchmarks.faults.peers.torchft_setup import install; install()"
	touch $@

$(VENV)/.jax-cuda: $(VENV)/.dev
	$(PIP) "jax[cuda13]"
	touch $@

audit: install
	$(BIN)/python -m tools.audit $(RUN)

clean:
	rm -rf $(VENV) build dist .pytest_cache .mypy_cache .ruff_cache .hypothesis

# orch: all commands for development. `make` or `make help` lists them.

PYTHON  ?= $(or $(shell command -v python$(file <.python-version) 2>/dev/null),python3)
VENV    := .venv
BIN     := $(VENV)/bin
PY      := $(BIN)/python
MADE    := $(VENV)/.made
RUNS    := $(VENV)/.runs
PAGES   := $(VENV)/.dashboard
BUILDS  := $(VENV)/.builds
TOOLS   := $(VENV)/tools
TRACKERS := $(VENV)/trackers
DEEPSPEED := $(VENV)/deepspeed
STAMP   := $(VENV)/.installed
COMPILED := $(VENV)/.compiled
PLUGINS := $(patsubst %/pyproject.toml,%,$(sort $(wildcard plugins/*/pyproject.toml)))
DISTS   := . $(PLUGINS)
DEFAULT := . plugins/runtime plugins/adapters plugins/streams plugins/testing plugins/check plugins/checkpoint_local plugins/compare plugins/consensus_raft plugins/demo plugins/guard plugins/jobs plugins/replay plugins/sync_allreduce plugins/sync_paramserver plugins/torchrun
WATCH   := plugins/dashboard_panel plugins/telemetry_otlp
CHAOS   := $(addprefix tests/,chaos protocol integration ordinary examples sharded tables) plugins/check plugins/checkpoint_obstore plugins/demo
PIP     := $(PY) -m pip --disable-pip-version-check --no-input
# Python compiles what it imports, which is a small part of what pip would compile.
DOWNLOAD := $(PIP) install --no-compile --constraint constraints.txt
INSTALL := $(DOWNLOAD) --quiet
HAS_PIP := $(PY) -m pip --version >/dev/null 2>&1

EXAMPLE ?= digits
WORKERS ?= 3
SEEDS   ?= 10000
SITE    ?= build/docs
ARGS    ?=
TORCH   ?=

PYTEST   := OMP_NUM_THREADS=1 PATH="$(CURDIR)/$(TOOLS)/bin:$$PATH:$(CURDIR)/$(BIN)" $(PY) -m pytest
# More processes than cores, because many tests wait.
PARALLEL := -n 3 --dist worksteal
# Each target that runs tests records their CPU times, and prints the largest.
TIMES     = build/cpu-times-$@.jsonl
# A selection by ARGS has its own file, so that it neither uses nor ends an unfinished run of all tests.
RESULTS  := build/test-$(if $(ARGS),some,all)$(if $(PART),-$(subst /,-of-,$(PART))).jsonl

# Runs the tests that OPTIONS select, and those with time limits alone. Exit code 5 means that a run has no test.
parallel_then_alone = \
	rm -f $(TIMES); \
	$(PYTEST) $(1) -m "not clock" $(PARALLEL) --cpu-times $(TIMES) $(ARGS); parallel=$$?; [ $$parallel != 2 ] || exit 2; \
	$(PYTEST) $(1) -m clock --cpu-times $(TIMES) $(ARGS); case $$parallel,$$? in 0,0|0,5|5,0) ;; *) exit 1;; esac

# Where the environment forbids Python to keep what it has compiled, every process compiles torch again: 2 s each time.
unexport PYTHONDONTWRITEBYTECODE

.DEFAULT_GOAL := help
.DELETE_ON_ERROR:
.PHONY: $(shell sed -n 's/^\([a-z-]*\):.*/\1/p' Makefile)

##@ Use orch

# 30 epochs take about 15 s, which leaves time to kill a worker. A later --epochs in ARGS wins.
run: $(if $(DASHBOARD),$(PAGES),$(RUNS)) ## Train EXAMPLE=digits (bytegpt, accumulate, diloco, recommender) on WORKERS=3 workers; DASHBOARD=1 adds the dashboard, TORCH=cpu saves a download
	$(BIN)/orch run --workers $(WORKERS) --seed 7 --summary summary.json $(if $(DASHBOARD),--dashboard) \
		$(if $(filter recommender,$(EXAMPLE)),--sync paramserver --sync-opt servers=2) \
		examples/$(EXAMPLE)/train.py $(if $(filter digits,$(EXAMPLE)),--epochs 30) $(ARGS)

venv: $(STAMP) ## Make .venv with everything installed (the other commands install what they need)

wheels: $(BUILDS) ## Build the wheels of all distributions into dist/
	rm -rf dist
	@for dist in $(DISTS); do $(PY) -m build --wheel --no-isolation --outdir dist $$dist >/dev/null || exit 1; done
	@ls -1 dist

release: $(BUILDS) ## Build all distributions for an index into build/release, and upload nothing (URL=the repository's page)
	rm -rf build/release
	@$(PY) .ci/release.py "$(URL)" build/release

# Sphinx does not notice a changed command, or a removed anchor, unless it reads all pages again.
docs: $(STAMP) ## Build the manual as a searchable site in build/docs, and check its links
	$(PY) -m sphinx --quiet --fresh-env --fail-on-warning --conf-dir docs/site . "$(SITE)"
	@echo "open $(SITE)/index.html in a browser"

references: $(STAMP) ## Write the manual's lists of commands and calls from the help texts and docstrings
	$(PY) docs/site/command_reference.py
	$(PY) docs/site/call_reference.py

help: ## Show this list
	@awk -F ':.*## ' '/^##@/ { print "\n" substr($$0, 5) } /^[a-z-]+:.*## / { printf "  %-28s %s\n", $$1, $$2 }' Makefile

##@ Test (ARGS="-k name" or ARGS=PATH selects tests)

test: $(COMPILED) ## Run the quick tests, among them real jobs with kills
	@rm -f $(TIMES); $(PYTEST) --tier quick $(PARALLEL) --cpu-times $(TIMES) $(ARGS)

test-system: $(COMPILED) install-system-tools ## Run all system tests: mutants, and every feature from end to end (PART=2/4 for a part)
	@$(call parallel_then_alone,--tier system $(if $(PART),--part $(PART)))

rotation-costs: $(COMPILED) ## Balance CI's rotations by the CPU times of the last `make test-system`
	@$(PYTEST) --collect-only -qq --tier system --balance-rotations build/cpu-times-test-system.jsonl

# The results are put aside when all tests have passed, so that the next run begins anew.
test-all: $(COMPILED) install-all-tools ## Run every test, or continue an unfinished run (PART=2/4 for a part)
	@$(call parallel_then_alone,--results=$(RESULTS) $(if $(PART),--part $(PART)))
	@mv $(RESULTS) $(basename $(RESULTS))-passed.jsonl

coverage: $(COMPILED) ## Run the quick tests, and write their coverage to build/coverage as HTML and JSON
	@$(PYTEST) --tier quick $(PARALLEL) --cov --cov-report term:skip-covered --cov-report html --cov-report json $(ARGS)

##@ Check and change the code

# deptry: a plugin may name torch and pluggy although it sees them through orch_core's face only.
# uvicorn speaks WebSocket if websockets is there. Lightning is imported by either of its names. A demo's scripts import the one beside them, train.py.
check: $(STAMP) $(BIN)/deno ## Lint, format, types, import rules, dependencies, generated code
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	DENO_NO_UPDATE_CHECK=1 $(BIN)/deno lint --rules-include=eqeqeq,no-eval plugins/dashboard_panel/orch_dashboard_panel
	$(BIN)/mypy
	@for example in examples/*; do $(BIN)/mypy $$example || exit 1; done
	$(BIN)/lint-imports .ci/import_rules.toml --no-logo --no-cache
	$(PY) .ci/public_api.py
	$(PY) .ci/runtime_api.py
	@for dist in $(DISTS); do \
		name=$$(sed -n '/^\[project\]/,/^$$/s/^name = "\(.*\)"/\1/p' $$dist/pyproject.toml | tr - _); \
		echo "deptry $$dist ($$name)"; (cd $$dist && "$(CURDIR)/$(BIN)/deptry" $$name --no-ansi \
			--known-first-party $$name --per-rule-ignores 'DEP001=train,DEP002=pluggy|torch|websockets|lightning|orch-adapters|orch-runtime|orch-streams|orch-sync-allreduce|orch-testing,DEP004=pytest') || exit 1; \
	done
	@scratch=$$(mktemp -d) && trap 'rm -rf "$$scratch"' EXIT && $(call generate,$$scratch) && \
		for made in $$(cd $$scratch && find . -type f); do \
			diff -u plugins/runtime/$$made $$scratch/$$made || { echo "generated code is out of date: make protos"; exit 1; }; \
		done && echo "generated code is up to date"

check-features: $(COMPILED) ## Fail if a plugin, a command or a promise has no end-to-end test in CI
	@$(PYTEST) --collect-only -qq --check-features > $(VENV)/.features || { tail -40 $(VENV)/.features; exit 1; }

format: $(STAMP) ## Format the code and sort the imports
	$(BIN)/ruff format .
	$(BIN)/ruff check --fix .

protos: $(STAMP) ## Generate the gRPC stubs from protos/
	@$(call generate,plugins/runtime)

pictures: $(STAMP) ## Take the manual's pictures of the dashboard anew (needs Chromium)
	$(PY) plugins/dashboard_panel/tests/pictures.py docs/reference/dashboard $(ARGS)

clean: ## Remove what was made, .venv too
	rm -rf $(VENV) dist build .mypy_cache .ruff_cache .pytest_cache .import_linter_cache .hypothesis
	find . -name __pycache__ -type d -prune -exec rm -rf {} +

##@ Long campaigns

test-intense: $(COMPILED) install-system-tools ## Repeat the tests of failures with cold starts and many more rounds
	@export ORCH_TEST_INTENSITY=high; $(call parallel_then_alone,--cold $(CHAOS))

simulate: $(STAMP) ## Simulate SEEDS=10000 jobs with faults and print seeds/s
	$(PY) -m tests.simulator --seeds $(SEEDS) $(ARGS)

simulate-raft: $(STAMP) ## Simulate SEEDS=10000 fixed Raft groups with faults, and as many whose members change
	$(PY) plugins/consensus_raft/tests/simulation.py --seeds $(SEEDS) $(ARGS)
	$(PY) plugins/consensus_raft/tests/changing_groups.py --seeds $(SEEDS) $(ARGS)

differential: $(COMPILED) ## Compare 200 composed scripts with and without orch (ARGS="3 10-19" for some seeds)
	OMP_NUM_THREADS=1 $(PY) -m tests.differential $(ARGS)

campaign: $(STAMP) daemons ## Run 28 jobs on test hosts under two minutes of random faults (ARGS="3 7" for some seeds)
	$(PY) -m tests.campaign $(ARGS)

campaign-autosave: $(COMPILED) daemons ## Run 20 jobs of orch torchrun --autosave on test hosts, with faults during saves
	@AUTOSAVE_SEEDS=20 $(PYTEST) $(PARALLEL) plugins/torchrun/tests/test_autosave_on_hosts.py $(ARGS)

campaign-tables: $(COMPILED) ## Kill or drain the processes of two jobs with a table FAULTS=50 times each (SEED=0), and restore their checkpoints
	@TABLE_FAULTS=$(or $(FAULTS),50) TABLE_SEED=$(or $(SEED),0) $(PYTEST) --tier system --tier thorough tests/tables/test_campaign.py $(ARGS)

soak: $(STAMP) daemons ## Kill KILLS=500 workers on test hosts, and check that no process or folder has grown
	$(PY) benchmarks/soak.py --kills $(or $(KILLS),500) $(ARGS)

##@ Other versions of what orch depends on (test-all runs the compat-* targets, too)

compat: $(STAMP) ## Kill and resume jobs with other versions of Python and the libraries (ARGS="torch python-3.15" for some)
	OMP_NUM_THREADS=1 $(PY) -m tests.compat $(ARGS)

# torch of that age comes with 2 GB for GPUs unless pip knows an index with builds for CPUs. BUT=torch takes today's.
compat-oldest-dependencies: $(STAMP) ## Install the oldest versions that orch allows, and train with them
	@scratch=$$(mktemp -d) && trap 'rm -rf "$$scratch"' EXIT && \
		$(PY) .ci/oldest.py $(addprefix --but ,$(BUT)) $(addsuffix /pyproject.toml,$(DISTS)) > $$scratch/oldest && \
		$(PYTHON) -m venv $$scratch/venv && \
		$$scratch/venv/bin/pip install --quiet --requirement $$scratch/oldest && \
		for dist in $(DISTS); do \
			$(PY) -m build --wheel --no-isolation --outdir $$scratch $$dist >/dev/null || exit 1; \
		done && \
		$$scratch/venv/bin/pip install --quiet --no-deps $$scratch/*.whl && $$scratch/venv/bin/pip check && \
		cd $$scratch && \
		venv/bin/orch run --workers 2 --dashboard --dashboard-port 0 $(CURDIR)/examples/digits/train.py

# Runs a cell's packages in place of those in .venv, with an adapter's own tests: CELL,VARIABLE,TESTS.
with_cell = scratch=$$(mktemp -d) && trap 'rm -rf "$$scratch"' EXIT && $(PY) -m tests.compat --overlay $$scratch $(1) && \
	$(2)=$$scratch/overlay $(PYTEST) --tier quick --tier system $(3) $(ARGS)

compat-oldest-transformers: $(STAMP) ## Run the tests of the adapter for transformers with the oldest tested version
	@$(call with_cell,transformers-oldest,TRANSFORMERS,$(addprefix plugins/integration_transformers/tests/,test_jobs.py test_loops.py))

compat-oldest-lightning: $(STAMP) ## Run the tests of the adapter for Lightning with the oldest tested version
	@$(call with_cell,lightning-oldest,LIGHTNING,plugins/integration_lightning/tests)

compat-torch-upgrades: $(STAMP) ## Write checkpoints with older versions of torch (5 GB each), and resume them with newer ones
	@scratch=$$(mktemp -d) && trap 'rm -rf "$$scratch"' EXIT && \
		for dist in $(DEFAULT); do \
			$(PY) -m build --wheel --no-isolation --outdir $$scratch $$dist >/dev/null || exit 1; \
		done && \
		$(PY) .ci/upgrades.py $(ARGS) $$scratch/*.whl

##@ Measure

bench: $(STAMP) ## Run the benchmarks into benchmarks/RESULTS.json (SHORT=1, ONLY="recovery join" for some)
	@$(PY) benchmarks $(if $(SHORT),--short) --only $(ONLY) -- $(ARGS)

gpu: $(STAMP) ## Try orch on this machine's GPU, and write gpu.md
	$(PY) benchmarks/gpu.py $(ARGS)

alerts-report: $(STAMP) ## Print what alerts and insights say about recorded jobs, and what is wrong (ARGS="storm hang" for some)
	PYTHONPATH=plugins/dashboard_panel/tests $(PY) -m recordings.judge $(ARGS)

##@ Programs for tests (the targets above install what they need; apt is used only by root)

# After $(MADE), which may use apt too.
daemons: | $(MADE)
	@$(call debian,ip,iproute2,test hosts are network namespaces)
	@$(STARTS_SERVICES) || { $(call debian,sshd,openssh-server,jobs on hosts with ssh are tested with it); }
	@$(STARTS_SERVICES) || { $(call debian,slurmctld,slurm-wlm munge,jobs on a cluster are tested with it); }

# Apart from .venv, because Lightning and the Trainer change their default loggers when they find these.
$(TRACKERS)/.installed: .ci/trackers.txt | $(MADE)
	$(PIP) install --quiet --no-compile --no-deps --upgrade --target $(TRACKERS) --requirement $<
	@touch $@

# Apart from .venv too, because transformers and Accelerate import DeepSpeed when they find it. No C++ is compiled.
$(DEEPSPEED)/.installed: .ci/deepspeed.txt | $(MADE)
	rm -rf $(DEEPSPEED)
	DS_BUILD_OPS=0 DS_ACCELERATOR=cpu $(PIP) install --quiet --no-compile --no-deps --target $(DEEPSPEED) --requirement $<
	@touch $@

install-system-tools: daemons $(TRACKERS)/.installed $(DEEPSPEED)/.installed ## Install sshd, Slurm, bubblewrap, Chromium, experiment trackers and DeepSpeed
	@$(call debian,bwrap,bubblewrap,jobs in containers are tested with it)
	@$(call debian,chromium,chromium,the dashboard's pages are tested in it)

install-all-tools: $(STAMP) install-system-tools ## Also install Kubernetes, Ray, Ceph, Azurite, Prometheus and nginx
	@$(call conda,$(TOOLS),kubernetes-server=1.34 kubernetes-client=1.34 etcd actionlint,tests need them)
	@$(PY) -c 'import ray' 2>/dev/null || \
		$(INSTALL) --no-build-isolation --editable 'plugins/launch_ray[ray]' || \
		echo "Ray could not be installed: tests that need it are skipped"
	@test -e $(BIN)/azurite-blob || npm install --silent --global --prefix $(VENV) azurite || \
		echo "Azurite could not be installed: tests that need it are skipped"
	@$(STARTS_SERVICES) || { $(call debian,radosgw,radosgw ceph-mon ceph-osd,the S3 store is tested with it); }
	@$(STARTS_SERVICES) || { $(call debian,prometheus,prometheus,it reads the dashboard's metrics in a test); }
	@$(STARTS_SERVICES) || { $(call debian,nginx,nginx-light,the dashboard is tested behind it); }

# Where packages start their services, nobody wants an sshd because of tests.
STARTS_SERVICES := test -d /run/systemd/system

# Programs that some tests need: PROGRAM,PACKAGES,REASON. Without them these tests are skipped, so nothing fails here.
debian = if ! PATH="$$PATH:/usr/sbin" command -v $(1) >/dev/null && command -v apt-get >/dev/null && [ "$$(id -u)" = 0 ]; then \
	echo "apt-get install $(2): $(3)"; \
	export DEBIAN_FRONTEND=noninteractive; install='apt-get install -y -qq --no-install-recommends $(2)'; \
	{ timeout 60 apt-get update -qq && timeout 300 $$install --download-only && $$install; } >/dev/null || \
		echo "$(2) could not be installed: tests that need it are skipped"; \
	fi

# The same with packages of conda-forge: FOLDER,PACKAGES,REASON.
conda = if ! test -d $(1) && command -v micromamba >/dev/null; then \
	echo "micromamba create --prefix $(1) $(2): $(3)"; \
	timeout 600 micromamba create --yes --quiet --prefix $(1) --override-channels --channel conda-forge $(2) >/dev/null || \
		{ rm -rf $(1); echo "$(2) could not be installed: tests that need it are skipped"; }; \
	fi

generate = $(PY) -m grpc_tools.protoc -I protos --python_out=$(1) --pyi_out=$(1) --grpc_python_out=$(1) \
	$$(find protos -name '*.proto')

$(MADE):
	@$(PYTHON) .ci/first_install.py --check
	@$(HAS_PIP) || $(PYTHON) -c 'import ensurepip' 2>/dev/null || \
		if command -v apt-get >/dev/null && [ "$$(id -u)" = 0 ]; then \
			apt-get update -qq && DEBIAN_FRONTEND=noninteractive apt-get install -y -qq python3-venv; \
		else \
			echo "this Python cannot make virtual environments; on Debian and Ubuntu: sudo apt-get install python3-venv"; \
			exit 1; \
		fi
	@$(HAS_PIP) || $(PYTHON) -m venv $(VENV)
	@$(INSTALL) pip
	@touch $@

# What `make run` needs, and no more: a newcomer waits for it.
# While pip installs the rest, another core compiles what a worker imports; nothing depends on its success.
# All editables at once without isolation: 3 s instead of 18 s.
$(RUNS): constraints.txt orch_core/version.py .ci/requirements.py $(addsuffix /pyproject.toml,$(DEFAULT)) | $(MADE)
	@$(PY) .ci/requirements.py --to-run $(filter %.toml,$^) > $(VENV)/.requirements
	@index=$$($(PY) .ci/first_install.py $(TORCH)) && $(DOWNLOAD) $$index torch numpy
	@echo "installing orch and what the examples need"
	@$(PY) -c 'import torch; torch.optim.SGD([torch.zeros(1)])' >/dev/null 2>&1 & \
		$(INSTALL) --requirement $(VENV)/.requirements hatchling editables && \
		$(PIP) install --quiet --no-build-isolation --no-deps $(addprefix --editable ,$(DEFAULT)) && \
		{ $(PY) -c 'import sklearn.datasets' >/dev/null 2>&1; wait; }
	@touch $@

# What `make run DASHBOARD=1` needs in addition. The import compiles Panel, for which the first visitor would wait.
$(PAGES): $(RUNS) $(addsuffix /pyproject.toml,$(WATCH))
	@$(PY) .ci/requirements.py --to-run $(filter %.toml,$^) > $(VENV)/.requirements
	$(INSTALL) --requirement $(VENV)/.requirements
	$(PIP) install --quiet --no-build-isolation --no-deps $(addprefix --editable ,$(WATCH))
	@$(PY) -c 'import orch_dashboard_panel.pages'
	@touch $@

# What makes the wheels: neither PyTorch nor orch itself.
$(BUILDS): constraints.txt .ci/requirements.py $(addsuffix /pyproject.toml,$(DISTS)) | $(MADE)
	@$(PY) .ci/requirements.py --to-build $(filter %.toml,$^) > $(VENV)/.requirements
	$(INSTALL) --requirement $(VENV)/.requirements build
	@touch $@

# Everything else: tools, and what the other plugins need.
$(STAMP): $(RUNS) $(addsuffix /pyproject.toml,$(PLUGINS))
	@echo "installing the other plugins and the development tools: about 0.5 GB from PyPI, once"
	@$(PY) .ci/requirements.py $(addsuffix /pyproject.toml,$(DISTS)) > $(VENV)/.requirements
	$(INSTALL) --requirement $(VENV)/.requirements
	$(PIP) install --quiet --no-build-isolation --no-deps $(addprefix --editable ,$(filter-out $(DEFAULT),$(DISTS)))
	@touch $@

# The linter for JavaScript, which no test needs.
$(BIN)/deno: | $(MADE)
	$(INSTALL) deno==2.9.8

# Compiles the tests and what they import, which each process of pytest would otherwise do at the same time.
$(COMPILED): $(STAMP)
	@echo "compiling the tests and their libraries, once"
	@$(PY) -c 'import datasets, lightning, transformers.trainer' >/dev/null 2>&1 & \
		$(PY) -m pytest --collect-only --tier quick >/dev/null; wait
	@touch $@

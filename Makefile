# `demo`, `bench` and `test` need only python3 and make. docs/internals/testing.md describes the
# three commands that run tests: `make test`, `.ci/run` and `make release-check`.
PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
# Environment variables, because options do not reach the environment that builds a package.
# The path is relative, because pip splits these values at spaces.
PINNED := PIP_CONSTRAINT=constraints.txt PIP_BUILD_CONSTRAINT=constraints.txt
INSTALL := -m pip install --quiet --use-pep517 --disable-pip-version-check
# Installs the requirements $(2) for the Python $(1). uv takes a fifth of pip's time, but does not
# read pip's settings, such as a mirror.
install_fast = export TIMEBALL_COMPILE=0; \
	$(BIN)/uv pip install --quiet --python $(1) -c constraints.txt -b constraints.txt $(2) \
	|| $(PINNED) $(BIN)/python -m pip --python $(1) install --quiet --use-pep517 --no-compile $(2)
SERVER := $(VENV)/.installed-server
TEST_TOOLS := $(VENV)/.installed-test
TOOLS := $(VENV)/.installed
BENCH_TOOLS := $(VENV)/.installed-bench
# What is installed to build the core. `bench` replaces it with less.
CORE_TOOLS := $(TOOLS)
COMPILER := $(VENV)/.installed-compiler
NODE_BIN := node_modules/.bin
NODE_TOOLS := node_modules/.package-lock.json
export PYTHONSAFEPATH := 1
# Runs a script under tests/, which imports `support` as the tests do.
SCRIPT := PYTHONPATH=tests $(BIN)/python
# Tests start hundreds of processes; without cached bytecode each would parse every module again.
unexport PYTHONDONTWRITEBYTECODE

# TIMEBALL_COMPILE=1 runs a target on the compiled core (docs/decisions/0022), 0 on the interpreted
# one. If it is not set, `demo` and what `.ci/run` calls run interpreted, and the targets
# that measure or run for minutes are compiled if there is a C compiler.
EVERYDAY_CORE := core-$(or $(TIMEBALL_COMPILE),0)
FAST_CORE := core-$(or $(TIMEBALL_COMPILE),$(if $(shell command -v $(firstword $(CC))),1,0))
COMPILED_STAMP := $(VENV)/.compiled
BUILT_STAMP := build/core/.built
COMPILED_SOURCES := $(shell grep -rlx --include='*.py' '. Compiled with mypyc\.' client wheel cluster bench)
PACKAGE_SOURCES := pyproject.toml constraints.txt setup.py $(shell find client wheel cluster bench -name '*.py')
REMOVE_COMPILED := find client wheel cluster bench -name '*.so' -exec rm -f {} +

PYTEST := $(BIN)/python -m pytest
PARALLEL := --numprocesses auto --dist worksteal
# Real processes wait much of the time, and the tests of a file often share a cluster.
BY_FILE := --dist loadfile --no-loadscope-reorder --numprocesses
# The tests of the compiled modules. They run on both cores.
CORE_TESTS := tests/unit/wheel tests/compatibility/golden tests/project/test_core_build.py \
	$(addprefix tests/properties/test_,core_interpreted.py state_fuzz.py) tests/simulation/test_simulation_seeds.py \
	$(addprefix tests/unit/cluster/,api archive dispatch http runtime state workflows) \
	$(addprefix tests/unit/client/,worker tasks) tests/raft/test_raft_commit.py
# Makes targets side by side: most of them use one CPU, or wait for a download.
TOGETHER := --no-print-directory --keep-going --jobs=3

# Seeds of the simulator (docs/internals/testing.md): how many, and the first one.
SEEDS ?= 200
FIRST ?= 0

.PHONY: help demo bench figures wheel core core-0 core-1 test check static test-virtual test-realtime \
	release-check test-interpreted test-long test-compiled test-python-flags test-upgrade test-stalls test-macos test-windows test-hosts \
	lint types types-python types-systems types-ui layers docs \
	format format-ui fuzz simulate chaos chaos-haproxy timetables mutants model cost record-cost setup chromium spin valgrind \
	cost-of-tenants system-packages programs node_modules screenshot record-release pins clean

# The first target is the default. It prints the lines of this file that begin with two hashes.
help:
	@awk -F ': ' '/^## / { printf "  make %-15s %s\n", substr($$1, 4), $$2 }' Makefile
	@echo "docs/internals/testing.md describes the other targets."

## demo: shows a busy cluster that loses its leader and its workers
demo: $(SERVER) $(EVERYDAY_CORE)
	$(BIN)/timeball demo

## bench: measures the fire lag at 10,000 jobs a second
# BENCH adds options, such as `--client library`.
# The nodes write under build/, because /tmp may be in memory, where a sync costs nothing.
bench: $(BENCH_TOOLS)
	@core=$(or $(TIMEBALL_COMPILE),$$($(BIN)/python bench/harness/compiler.py && echo 1 || echo 0)); \
		$(MAKE) --silent --no-print-directory core-$$core CORE_TOOLS=$(COMPILER)
	@mkdir -p build/bench
	@TMPDIR="$(CURDIR)/build/bench" $(BIN)/timeball bench headline --plot build/bench/fire-lag.png $(BENCH)

# The README's figures, of both builds and with the Python of .venv. Run it on an idle machine.
# FIGURES adds options, such as `--scale 0.01 --runs 1` for a trial.
figures: build/figures/.installed
	@$(BIN)/python tests/project/figures.py --directory build/figures \
		--default build/figures/core-0/bin/python --compiled build/figures/core-1/bin/python $(FIGURES)

build/figures/.installed: $(PACKAGE_SOURCES) | $(SERVER)
	for core in 0 1; do $(BIN)/python -m venv --clear $(@D)/core-$$core \
		&& TIMEBALL_COMPILE=$$core $(PINNED) $(@D)/core-$$core/bin/python $(INSTALL) '.[server]' || exit; done
	touch $@

# A wheel with the compiled core, in dist/. On Linux, auditwheel tags it with the oldest glibc that
# it runs on. It uses no other library, so there is nothing to patch.
wheel: $(COMPILER)
	@rm -rf build/wheel && mkdir -p dist
	TIMEBALL_COMPILE=1 $(BIN)/python -m build --wheel --no-isolation -C--quiet= --outdir build/wheel
ifeq ($(shell uname),Linux)
	$(BIN)/auditwheel repair --patcher none --wheel-dir dist build/wheel/*.whl
else
	cp build/wheel/*.whl dist
endif

## core: compiles the core in this checkout, so that .venv/bin/timeball runs it
core: core-1

## test: runs the quick tests, or all that TESTS names, as in TESTS=tests/raft
# tests/support/selection.py has the tier of each test.
ifdef TESTS
# Only tests beyond the quick ones may need the extra `dev`. Some of its packages are only for Linux.
test: $(TEST_TOOLS) $(EVERYDAY_CORE)
ifeq ($(shell uname),Linux)
	@$(SCRIPT) tests/support/selection.py $(TESTS) || $(MAKE) --silent $(TOOLS)
endif
	$(PYTEST) $(PARALLEL) $(TESTS)
else
test: $(TEST_TOOLS) $(EVERYDAY_CORE)
	@$(PYTEST) $(PARALLEL) --tier quick; status=$$?; \
	echo; echo "These were the quick tests. Left out:"; \
	echo "  lint, types, docs, most other tests, the simulator, real workers, a browser:     .ci/run"; \
	echo "  the longest tests, the compiled core, mutants, chaos, upgrades, other systems:   make release-check"; \
	exit $$status
endif

## check: runs .ci/run, which must pass before a change lands
check:
	.ci/run

# What `.ci/run` adds to `lint` and `test`.
static:
	$(MAKE) $(TOGETHER) chromium types layers docs

test-virtual: $(TOOLS) $(NODE_TOOLS) $(EVERYDAY_CORE)
	node --test tests/ui/*.test.js
	$(PYTEST) $(PARALLEL) --above quick --tier ci --phase virtual

test-realtime: $(TOOLS) $(NODE_TOOLS) chromium $(EVERYDAY_CORE)
	$(PYTEST) $(BY_FILE) 3 --above quick --tier ci --phase realtime

## release-check: runs the longest tests, mutants, chaos and upgrades
# It runs the parts that have not passed on this commit, or on any from SINCE on.
release-check:
	"$(PYTHON)" tests/project/release_check.py $(if $(SINCE),--since $(SINCE))

# The tests with real processes that `.ci/run` leaves out, on the build that `pip install` makes.
test-interpreted: setup core-0
	$(PYTEST) $(BY_FILE) 3 --above ci --phase realtime

test-long: setup $(EVERYDAY_CORE)
	$(PYTEST) $(PARALLEL) --above ci --phase virtual
	$(PYTEST) $(PARALLEL) --force-packing --tier ci tests/unit/cluster/dispatch tests/unit/cluster/api

test-compiled: setup core-1
	$(PYTEST) $(PARALLEL) --phase virtual $(CORE_TESTS)
	$(PYTEST) $(BY_FILE) 3 --phase realtime
	$(PYTEST) $(BY_FILE) 2 --phase load

# The tests with real processes, all of which are stopped for a second about every STALL_EVERY seconds.
STALL_EVERY ?= 60
WITH_STALLS = $(BIN)/python tests/project/with_stalls.py --every $(STALL_EVERY)
test-stalls: setup $(FAST_CORE)
	$(WITH_STALLS) $(PYTEST) $(BY_FILE) 3 --phase realtime
	$(WITH_STALLS) $(PYTEST) $(BY_FILE) 2 --phase load

# The property tests with new random examples. Elsewhere they repeat the same ones.
fuzz: $(TOOLS) $(FAST_CORE)
	$(PYTEST) $(PARALLEL) -m hypothesis --hypothesis-profile=random \
		--ignore=tests/integration

## setup: installs what all tests need
setup: $(TOOLS) $(NODE_TOOLS) programs

# One program, or all that the system lacks. Only these targets need root or sudo.
chromium spin valgrind:
	"$(PYTHON)" tests/project/system_packages.py $@

system-packages:
	"$(PYTHON)" tests/project/system_packages.py

# External programs that slow tests run, such as Prometheus: pinned, and cached in build/programs.
# After the system's packages, because one apt-get may clean up the downloads of another.
programs: | $(BIN)/python system-packages
	$(BIN)/python tests/support/programs.py

# The manual's samples and the examples, under two settings of Python that change what programs do.
SAMPLE_TESTS := tests/project/test_samples.py tests/unit/client/agents/test_agents_guide.py \
	tests/integration/examples tests/integration/directory/test_readme.py \
	$(addprefix tests/integration/apps/test_,client_and_worker_guides.py django_example.py tutorial.py \
	web_examples.py web_guide.py)
test-python-flags: setup core-0
	hook=$$(echo $(VENV)/lib/*/site-packages)/eager_libraries; trap 'rm -f $$hook.*' EXIT; \
		cp tests/support/eager_libraries.py $$hook.py && echo eager_libraries:install > $$hook.start \
		&& PYTHON_LAZY_IMPORTS=all $(PYTEST) $(BY_FILE) 3 $(SAMPLE_TESTS)
	PYTHON_THREAD_INHERIT_CONTEXT=1 $(PYTEST) $(BY_FILE) 3 $(SAMPLE_TESTS)

# What runs on Windows, from a wheel and under Wine. It takes 3 GB in build/wine. Run it on an idle
# machine: every file and socket call waits for Wine's one server process.
WINDOWS_TESTS ?= tests/unit/system tests/unit/wheel tests/raft/storage tests/unit/client
WINE_PYTEST := $(BIN)/python tests/support/wine.py -m pytest --timeout 600
test-windows: $(TOOLS) core-0
	$(call types_elsewhere,-p timeball.cluster -p timeball.client.transport -p timeball.client.testing)
	$(SCRIPT) tests/support/wine.py --install
	$(WINE_PYTEST) --tier quick $(WINDOWS_TESTS) </dev/null
	$(WINE_PYTEST) tests/windows </dev/null
	$(PYTEST) tests/windows/test_wine_and_linux.py

# The files in configs/ and the guides' commands, under real systemd and as an image; write errors
# on a real ext4. It needs root on Debian. HOSTS adds options for pytest, such as `-k image`.
test-hosts: $(TEST_TOOLS) core-0
	$(SCRIPT) tests/support/hosts/sandbox.py $(PYTEST) --phase hosts $(HOSTS)

# `make test` on Linux, with the calls and limits of macOS emulated in every process.
test-macos: build/macos/.installed core-0
	ulimit -Sn 256 && build/macos/bin/python -m pytest $(PARALLEL) --tier quick $(TESTS)

build/macos/.installed: pyproject.toml constraints.txt | $(TOOLS)
	$(BIN)/python -m venv --clear --without-pip $(@D)
	$(call install_fast,$(@D)/bin/python,--editable '.[test]')
	cd $(@D)/lib/*/site-packages && ln -s "$(CURDIR)/tests/support/macos/emulate_macos.py" . \
		&& echo 'import emulate_macos' > emulate_macos.pth
	touch $@

## lint: checks the style of Python and JavaScript
lint: $(TEST_TOOLS) $(NODE_TOOLS)
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(NODE_BIN)/biome ci --error-on-warnings
	$(SCRIPT) tests/ui/vendor.py --check

# Checks the packages $(1) as they run on the other systems.
types_elsewhere = for system in win32 darwin; do \
	$(BIN)/mypy --platform $$system --cache-dir .mypy_cache/$$system --follow-imports silent $(1) || exit; done
## types: checks the types of the source, the examples and the web UI
types: types-python types-systems types-ui

# The examples reuse the cache of the source.
types-python: $(TOOLS)
	$(BIN)/mypy
	for example in agent django fastapi flask; do MYPYPATH=examples/$$example $(BIN)/mypy examples/$$example || exit; done

types-systems: $(TOOLS)
	$(call types_elsewhere,-p timeball._system)

types-ui: $(TOOLS) $(NODE_TOOLS)
	$(SCRIPT) tests/ui/api_types.py > build/types/api.d.ts
	$(NODE_BIN)/tsc

## layers: checks which packages import each other
layers: $(TOOLS)
	$(BIN)/lint-imports

## docs: builds the manual in build/site, and fails on a broken link or anchor
docs: $(TOOLS)
	PYTHONPATH=docs $(BIN)/python -m sitegen
	@echo "To read it, run: $(PYTHON) -m http.server --bind 127.0.0.1 --directory build/site"

## format: formats Python, and updates the generated tables of the manual
format: $(TEST_TOOLS)
	$(BIN)/ruff check --fix .
	$(BIN)/ruff format .
	PYTHONPATH=docs $(BIN)/python -m sitegen.reference_tables

## format-ui: formats the web UI
format-ui: $(NODE_TOOLS)
	$(NODE_BIN)/biome check --write

## simulate: runs the simulator with SEEDS seeds
simulate: $(TOOLS) $(FAST_CORE)
	$(SCRIPT) tests/simulation/simulate.py --seeds $(SEEDS) --first $(FIRST)
	$(SCRIPT) tests/simulation/simulate.py --seeds $(SEEDS) --first $(FIRST) --liveness

# A cluster under load and faults for MINUTES; SEED repeats a schedule of faults.
MINUTES ?= 3
chaos: $(TOOLS) $(FAST_CORE)
	$(BIN)/timeball bench chaos --minutes $(MINUTES) $(if $(SEED),--seed $(SEED))

chaos-haproxy: $(TOOLS) $(FAST_CORE)
	haproxy="$$($(BIN)/python tests/support/programs.py haproxy)" && \
		$(BIN)/timeball bench chaos --haproxy "$$haproxy" --minutes $(MINUTES) $(if $(SEED),--seed $(SEED))

# Kills the leader just as recurring jobs fire; 10 minutes unless MINUTES is given.
timetables: MINUTES = 10
timetables: $(TOOLS) $(FAST_CORE)
	$(BIN)/timeball bench timetables --minutes $(MINUTES) $(if $(SEED),--seed $(SEED))

# Removes each safety rule in turn, in an interpreted copy, and shows that its tests fail.
# MUTANTS adds options, such as `--sample 30 --tier quick`.
mutants: $(TOOLS)
	$(SCRIPT) tests/mutants/run.py $(MUTANTS)

# Checks the model of Raft's safety rules (docs/internals/consensus.md). SEARCHES selects searches.
model: spin
	PYTHONPATH=tests "$(PYTHON)" tests/model/check.py $(SEARCHES)

# Compares the instructions per execution of a leader and a worker with tests/cost/budget.toml.
cost: build/cost/.installed valgrind
	build/cost/bin/python tests/cost/budget.py

cost-of-tenants: build/cost/.installed valgrind
	PYTHONPATH=tests build/cost/bin/python -m cost.tenants

record-cost: build/cost/.installed valgrind
	build/cost/bin/python tests/cost/budget.py --record

# The counts depend on the interpreter, so they are taken on the budget's, whichever .venv has.
COST_PYTHON ?= $$("$(PYTHON)" tests/support/programs.py python3.15)
build/cost/.installed: $(PACKAGE_SOURCES)
	python="$(COST_PYTHON)" && "$$python" -m venv --clear $(@D)
	TIMEBALL_COMPILE=1 $(PINNED) $(@D)/bin/python $(INSTALL) '.[server]' mypy
	touch $@

# The README's picture of the web UI. Needs Chromium, and takes two minutes.
screenshot: $(TOOLS)
	$(SCRIPT) tests/ui/screenshot.py

# Upgrades real nodes and workers of earlier releases, and runs the previous manual's samples.
# It needs the git history.
test-upgrade: $(TOOLS) core-0
	$(SCRIPT) -m compatibility.upgrades.scenarios
	$(SCRIPT) -m compatibility.previous_samples $(BY_FILE) 2
	$(SCRIPT) -m compatibility.suspended.runs downgrade
	$(SCRIPT) -m compatibility.suspended.scripts

# Adds this version to the compatibility tests (docs/reference/compatibility.md).
record-release: $(TOOLS) core-0
	PYTHONPATH=tests:docs $(BIN)/python tests/compatibility/record_release.py

# Pins the newest version of every dependency, so that a later release of one cannot break CI.
# The pins with a marker differ between systems, and are edited by hand.
pins:
	rm -rf build/pins
	"$(PYTHON)" -m venv build/pins
	TIMEBALL_COMPILE=0 build/pins/bin/python $(INSTALL) '.[dev]' uv
	grep ';' constraints.txt > build/pins/kept.txt
	build/pins/bin/python -m pip freeze --all --exclude pip --exclude timeball \
		$$(sed 's/==.*//; s/^/--exclude /' build/pins/kept.txt) \
		| sort -f - build/pins/kept.txt > constraints.txt

# An environment that an older Python has made, such as a Mac's own, is replaced.
IS_OLD := import sys; is_old = sys.version_info < (3, 15)
OLD_VENV := $(shell $(BIN)/python -c '$(IS_OLD); is_old and print("%d.%d" % sys.version_info[:2])' 2>/dev/null)
ifneq ($(OLD_VENV),)
.PHONY: $(BIN)/python
endif
$(BIN)/python:
	@$(if $(OLD_VENV),echo "$(VENV) was made by Python $(OLD_VENV) and has to be replaced.")
	@"$(PYTHON)" -c '$(IS_OLD); sys.exit(is_old and "Timeball needs Python 3.15 or newer, but $(PYTHON) is older. Name another, as in: make PYTHON=python3.15 $(MAKECMDGOALS)")'
	"$(PYTHON)" -m venv --clear $(VENV)

$(SERVER): pyproject.toml constraints.txt | $(BIN)/python
	TIMEBALL_COMPILE=0 $(PINNED) $(BIN)/python $(INSTALL) --editable '.[server]'
	touch $@

BENCH_REQUIREMENTS := --editable '.[plot,server]'
$(BENCH_TOOLS): pyproject.toml constraints.txt | $(BIN)/python
	@echo "Installing the server and matplotlib into $(VENV)"
	@$(PINNED) $(BIN)/python $(INSTALL) uv
	@$(call install_fast,$(BIN)/python,$(BENCH_REQUIREMENTS))
	@touch $(SERVER) $@

$(COMPILER): pyproject.toml constraints.txt | $(BENCH_TOOLS)
	@echo "Installing mypyc into $(VENV)"
	$(call install_fast,$(BIN)/python,'mypy[mypyc]' setuptools build auditwheel)
	touch $@

$(TEST_TOOLS): pyproject.toml constraints.txt | $(BIN)/python
	$(PINNED) $(BIN)/python $(INSTALL) uv
	$(call install_fast,$(BIN)/python,--editable '.[test]')
	touch $(SERVER) $@

$(TOOLS): pyproject.toml constraints.txt | $(TEST_TOOLS)
	$(call install_fast,$(BIN)/python,--editable '.[dev]')
	touch $(BENCH_TOOLS) $(COMPILER) $@

node_modules: $(NODE_TOOLS)

$(NODE_TOOLS): package.json package-lock.json
	npm ci --ignore-scripts --no-audit --no-fund

core-0:
	@$(REMOVE_COMPILED)
	@rm -f $(COMPILED_STAMP)

core-1: $(COMPILED_STAMP)

# The old build goes first, so that a failed build leaves nothing stale. A source beside a
# compiled module counts too: it may have lost its marker.
$(BUILT_STAMP): $(CORE_TOOLS) setup.py $(wildcard $(addsuffix *.py,$(sort $(dir $(COMPILED_SOURCES))))) | build/types/timeball
	@$(REMOVE_COMPILED)
	@rm -rf build/core
	TIMEBALL_COMPILE=1 $(BIN)/python setup.py --quiet build_ext --build-lib build/core
	@touch $@

# A step of its own, so that the interpreted core can be checked during the build.
$(COMPILED_STAMP): $(BUILT_STAMP)
	cp -R build/core/timeball/* .
	@touch $@

# The links through which the editable install imports (setup.py), in case `build` was deleted.
$(SERVER) $(BENCH_TOOLS) $(TEST_TOOLS): | build/types/timeball
build/types/timeball:
	mkdir -p $@
	for source in client wheel cluster bench client/toplevel/*.* client/toplevel/_system; do ln -sf ../../../$$source $@/; done

## clean: deletes .venv and everything that was built
clean:
	$(REMOVE_COMPILED)
	rm -rf $(VENV) node_modules build dist *.egg-info .pytest_cache .mypy_cache .ruff_cache .hypothesis

# `make demo` shows what reliamq does, and `make test` tests it. CONTRIBUTING.md describes all targets.

PYTHON ?= $(shell for p in python3.15 python3; do \
	$$p -c 'import sys; sys.exit(sys.version_info < (3, 15))' 2>/dev/null && { echo $$p; break; }; done)
VENV := .venv
BIN := $(VENV)/bin
PIP_OPTIONS := --quiet --disable-pip-version-check
PINNED := --constraint constraints.txt
CODE := src tests benchmarks examples/bridge examples/checkout examples/django examples/fastapi examples/tracking docs/tools
# Always cache bytecode, because the tests start many Python processes.
export PYTHONDONTWRITEBYTECODE =
# `make test ORDER=7` shuffles the tests with that seed.
PYTEST := pytest -q -n auto --dist loadgroup $(if $(ORDER),--order $(ORDER))

.PHONY: demo check test test-full test-affected test-status tests-check tests-test lint types imports \
	install-servers system-packages \
	coverage constraints docs reference chaos chaos-page chaos-regressions release-check soak oldest newest interpreter servers \
	servers-stop format bench bench-short clean

demo: $(VENV)/.installed
	$(BIN)/reliamq prove

# Lint, types, imports, and the tests that need no server.
check: lint
	@$(MAKE) --no-print-directory --jobs=2 tests-check types imports

# Adds the tests on Kafka, RabbitMQ, Redis, NATS and PostgreSQL.
test: lint install-servers
	@$(MAKE) --no-print-directory --jobs=2 tests-test types imports

tests-check tests-test: tests-%: $(VENV)/.installed-dev
	$(BIN)/$(PYTEST) --tier $*

# Clusters, further servers and slow variations. Selected parts: make test-full PARTS="kafka mysql"
# `types` fills the cache of mypy for the tests that check the examples.
test-full: install-servers types
	$(BIN)/python -m tests.support.parts $@ $(if $(PARTS),--parts $(PARTS)) $(if $(RESUME),--resume)

# Runs or resumes the parts of test-full that a change affects. Since another commit: make test-affected BASE=main
test-affected: install-servers types
	$(BIN)/python -m tests.support.parts $@ $(if $(BASE),--base $(BASE))

# Shows which parts of test-full have passed on this source.
test-status: $(VENV)/.installed-dev
	@$(BIN)/python -m tests.support.parts $@

lint: $(VENV)/.installed-dev
	$(BIN)/ruff format --check $(CODE)
	$(BIN)/ruff check $(CODE)

types: $(VENV)/.installed-dev
	$(BIN)/mypy

imports: $(VENV)/.installed-dev
	$(BIN)/lint-imports

install-servers: $(VENV)/.installed-dev
	@$(BIN)/python -m tests.support.installing

# The programs that test-full, soak and chaos expect from the system. This target needs Debian and root.
system-packages:
	apt-get update
	apt-get install --yes --no-install-recommends build-essential chromium curl e2fsprogs galera-4 git iproute2 \
		mariadb-server nftables pgbouncer prometheus rsync spin strace

# The line coverage of src by the tests of `make test`, including their subprocesses.
# It uses sys.monitoring, because tracing makes the tests several times slower.
coverage: export COVERAGE_ROOT = $(CURDIR)
coverage: install-servers
	rm -rf build/coverage
	$(BIN)/coverage run -m $(PYTEST) --tier test
	$(BIN)/coverage combine --quiet
	$(BIN)/coverage report --skip-covered

# Pins the dependencies of pyproject.toml. To upgrade them: make constraints UPGRADE=1
constraints: $(VENV)/bin/python
	$(BIN)/python -m pip install $(PIP_OPTIONS) $(PINNED) uv
	$(BIN)/uv pip compile --quiet --universal --python-version 3.15 --extra dev --no-annotate \
		--custom-compile-command "make constraints" $(if $(UPGRADE),--upgrade) --output-file constraints.txt pyproject.toml

# The fault-injection suite, which needs root; see docs/about/fault-injection.md.
# A part of it: make chaos BROKERS="nats redis" FAULTS="broker-restore" SEED=7
# The chain of three services alone: make chaos FAULTS=chain. The slow servers alone: make chaos FAULTS=slow
# A failover and a restore under load, with default timeouts: make chaos BROKERS=kafka RATE=50
chaos: install-servers
	$(BIN)/python -m tests.system.chaos --brokers $(BROKERS) --faults $(FAULTS) --seed $(SEED) $(if $(RATE),--rate $(RATE))

# Writes docs/about/fault-injection.md from the latest results of `make chaos` and `make release-check`.
chaos-page: $(VENV)/.installed-dev
	$(BIN)/python -m tests.system.chaos.publishing

# Shows that the suite fails when the fixes of three silent losses and of a double charge are disabled.
chaos-regressions: install-servers
	$(BIN)/python -m tests.system.chaos.regressions

# The longest tests, and the property-based tests with twenty times as many examples. It takes hours; see CONTRIBUTING.md.
# Some of its parts: make soak PARTS="core long-redis"
soak: install-servers
	$(BIN)/python -m tests.support.parts $@ $(if $(PARTS),--parts $(PARTS))

# Checks one commit before a release. It needs root and an idle machine; see CONTRIBUTING.md.
# Some of its steps: make release-check PARTS="restore-kafka upgrade"
release-check: install-servers
	$(BIN)/python -m tests.support.parts $@ $(if $(PARTS),--parts $(PARTS))

CORE_TESTS := $(addprefix tests/,core/app core/consuming core/parts core/publishing core/topics backends/embedded integrations/cli)

# Runs the core tests and those of Kafka, Redis and the web frameworks with the oldest dependencies that pyproject.toml
# allows, and that have a wheel for this Python. nkeys has none at all. The development tools upgrade some of them, so
# all but pytest are installed again. The last run has the oldest FastAPI that supports reliamq's request sessions.
# Click is pinned because the oldest Typer accepts later versions, and fails with them.
OLDEST_TESTS := $(addprefix tests/,core/settings core/database/test_missing_parts.py backends/kafka backends/redis \
	integrations/web)
OLDEST := build/oldest
oldest: install-servers
	$(PYTHON) -m venv --clear $(OLDEST)
	$(OLDEST)/bin/python -m pip install $(PIP_OPTIONS) uv
	$(OLDEST)/bin/uv pip install --quiet --python $(OLDEST) --resolution lowest-direct --only-binary :all: --no-binary nkeys -e '.[all]' \
		click==8.1.8
	$(OLDEST)/bin/uv pip freeze --quiet --python $(OLDEST) --exclude-editable --exclude pytest > $(OLDEST)/floors.txt
	$(OLDEST)/bin/uv pip install --quiet --python $(OLDEST) -e '.[dev]'
	$(OLDEST)/bin/uv pip install --quiet --python $(OLDEST) --compile-bytecode --no-deps --requirement $(OLDEST)/floors.txt
	$(OLDEST)/bin/$(PYTEST) --tier test $(CORE_TESTS) $(OLDEST_TESTS)
	$(OLDEST)/bin/uv pip install --quiet --python $(OLDEST) fastapi==0.123.0
	$(OLDEST)/bin/$(PYTEST) --tier test tests/integrations/web tests/core/sessions

# The tests of the code that patches a dependency, or uses its private names.
PATCH_TESTS := $(addprefix tests/,core/database core/native core/pools core/idempotency/test_fence.py \
	integrations/django_project backends/kafka/test_private.py backends/rabbitmq backends/redis \
	backends/nats/test_client_internals.py)
SLOW_PATCH_TESTS := $(addprefix tests/core/database/,test_private_names.py test_driver_changes.py) \
	$(addprefix tests/integrations/django_project/,test_django_suite.py test_connection_reuse.py test_failover.py)

# Runs the core tests and those of the patches with the newest dependencies that pyproject.toml allows.
NEWEST := build/newest
newest: install-servers
	$(PYTHON) -m venv --clear $(NEWEST)
	$(BIN)/uv pip install --quiet --python $(NEWEST) --upgrade -e '.[dev]'
	$(NEWEST)/bin/$(PYTEST) --tier test $(CORE_TESTS) $(PATCH_TESTS)
	$(NEWEST)/bin/$(PYTEST) --tier full -k 'not pooler' $(SLOW_PATCH_TESTS)

# Runs the core tests and the demo on another Python: make interpreter PYTHON=python3.15t, or WITH=uvloop
# For free-threaded builds, psycopg has no wheel, and the clients of Kafka and Redis would enable the GIL.
OTHER := build/interpreter
FREE_THREADED = $(findstring t,$(shell $(PYTHON) -c 'import sys; print(sys.abiflags)'))
interpreter: $(VENV)/.installed-dev
	$(BIN)/uv venv --quiet --clear --python $(PYTHON) $(OTHER)
	printf '%s\n' $(if $(FREE_THREADED),psycopg-binary) > $(OTHER)/excluded.txt
	$(BIN)/uv pip install --quiet --python $(OTHER) --excludes $(OTHER)/excluded.txt -e '.[dev]' $(WITH)
	$(if $(FREE_THREADED),PYTHON_GIL=0) $(OTHER)/bin/$(PYTEST) --tier test $(CORE_TESTS)
	$(OTHER)/bin/reliamq prove

# Starts the clusters, for experiments and repeated benchmarks. Each test run starts its own servers.
servers: $(VENV)/.installed-dev
	$(BIN)/python -m tests.support.servers start

servers-stop: $(VENV)/.installed-dev
	$(BIN)/python -m tests.support.servers stop

# Rewrites the generated parts of docs/reference from the code.
reference: $(VENV)/.installed-dev
	$(BIN)/python -m docs.tools

# Not with --quiet, which would hide warnings from --strict.
docs: $(VENV)/.installed-dev
	NO_MKDOCS_2_WARNING=1 $(BIN)/python -m mkdocs build --strict --site-dir build/site

# Compares reliamq with its peers, in an environment that has them, and writes the figures of the manual and the README.
# It takes about three hours, and needs an idle machine. Running clusters are stopped first: each starts empty, and runs
# only for its own parts. The README's table alone: make bench PARTS=comparison. benchmarks/README.md lists the parts.
BENCH := build/bench
bench: $(VENV)/.installed-dev $(BENCH)/.installed
	$(BIN)/python -m tests.support.servers stop
	$(BENCH)/bin/python -m benchmarks $(PARTS)

# Compares the working tree with the last release, in two minutes. Run it before and after changing a hot path.
# With another commit: make bench-short BASE=COMMIT
bench-short: $(VENV)/.installed-dev
	$(BIN)/python -m tests.support.servers run $(BIN)/python -m benchmarks.release $(if $(BASE),--base $(BASE))

format: $(VENV)/.installed-dev
	$(BIN)/ruff check --fix $(CODE)
	$(BIN)/ruff format $(CODE)

clean:
	rm -rf $(VENV) build site .mypy_cache .ruff_cache .pytest_cache .hypothesis .import_linter_cache

$(VENV)/bin/python $(BENCH)/bin/python:
	@test -n "$(PYTHON)" || { echo "reliamq needs Python 3.15 or newer on the PATH"; exit 1; }
	$(PYTHON) -m venv $(@:/bin/python=)

# uv is five times as fast as pip. pip is the fallback, because it may be configured with an index or a certificate.
define install
	$(@D)/bin/python -m pip install $(PIP_OPTIONS) $(PINNED) uv
	$(@D)/bin/uv pip install --quiet --python $(@D) --compile-bytecode -e $(1) || \
		$(@D)/bin/python -m pip install $(PIP_OPTIONS) -e $(1)
endef

# With these stamp files, a second run installs nothing.
$(VENV)/.installed: $(VENV)/bin/python pyproject.toml constraints.txt
	$(call install,. $(PINNED))
	@touch $@

$(VENV)/.installed-dev: $(VENV)/bin/python pyproject.toml constraints.txt
	$(call install,'.[dev]' $(PINNED))
	@touch $@ $(VENV)/.installed

$(BENCH)/.installed: $(BENCH)/bin/python pyproject.toml
	$(call install,'.[benchmarks]')
	@touch $@

# The few commands of the project; CONTRIBUTING.md says what each is for.

SHELL := /bin/bash
CARGO_TARGET_DIR ?= $(HOME)/.cache/ringkv-target
export CARGO_TARGET_DIR

CARGO := scripts/cargo
PROFILE := --release
# Deliberate faults, which only tests have.
FAULTS := --features kvnode/faults,integration-tests/faults
# Optimising these crates takes longer than their tests do without.
unoptimised = $(foreach crate,$(1),--config profile.release.package.$(crate).opt-level=0)
UNIT := --workspace $(FAULTS) --locked $(call unoptimised,kvnode archive loadgen studies kvctl bench) --lib --bin bench --test model
# Most process tests run the programs as they are released; only the node with deliberate faults is slower.
PROCESS := --workspace --features kvnode/faults --locked $(call unoptimised,kvnode integration-tests)
CHECK := $(PROFILE) --workspace $(FAULTS) --locked --config scripts/check.toml
DIR ?= ringkv-dev

.PHONY: all run test check setup build programs fmt-check clippy deny unit processes clients alerts docs dist audit
.PHONY: one-unit one-process long-runs cuts soak model mutants mutants-check schemathesis chaos bench capacity fleet clean
.PHONY: redis-libraries generated-clients kubernetes
# In the order in which they are named: cargo uses all cores by itself.
.NOTPARALLEL:

all: build

## make run: start a local three-zone cluster and run a short demo; Ctrl-C stops it.
run: setup programs
	@scripts/run "$(CARGO_TARGET_DIR)/release" "$(DIR)"

## make test: run everything that CI runs.
test: setup fmt-check mutants-check clippy deny alerts unit processes clients redis-libraries

## make check: check formatting and lints, and run the unit tests and a few seeds of the simulator.
check: setup fmt-check
	$(CARGO) clippy $(CHECK) --all-targets -- -D warnings
	RINGKV_SIM_SEEDS=12 $(CARGO) test $(CHECK) --lib -- --quiet --test-threads 8 --skip simulation::tests::faults

setup:
	@scripts/setup

# Of the whole workspace, so that libraries of others have the same features here and in tests, and are
# compiled once.
programs:
	$(CARGO) build $(PROFILE) --workspace --bin kvnode --bin kvctl --locked

# The programs last: the tests need them as they are released, beside the node with deliberate faults.
build: setup
	$(CARGO) build $(PROFILE) $(PROCESS) --test process --bin kvnode-faults --example fake_node
	$(CARGO) test $(PROFILE) $(UNIT) --no-run
	$(MAKE) programs

fmt-check:
	cargo fmt --all --check

mutants-check:
	@scripts/mutants --check

clippy:
	$(CARGO) clippy $(PROFILE) --workspace --all-targets $(FAULTS) --locked -- -D warnings

# Licences and sources of the crates that the project depends on.
deny: setup
	@scripts/deny

# Unit, property and simulator tests; the last in its own process, since it uses all cores.
unit: build
	$(CARGO) test $(PROFILE) $(UNIT)
	$(CARGO) test $(PROFILE) $(PROCESS) --doc

# Real processes on loopback, few at a time: each test starts a cluster.
processes: build
	@scripts/setup chromium=chromium chromedriver=chromium-driver redis-cli=redis-tools
	@scripts/setup redis-server=redis-server etcd=etcd-server etcdctl=etcd-client
	KVNODE_PREVIOUS="$$(scripts/previous)" MOTO_SERVER="$$(scripts/moto)" PROXIES="$$(scripts/proxies)" \
	  $(CARGO) test $(PROFILE) $(PROCESS) --test process -- --test-threads 3 $(FILTER)

## make one-unit NAME=...: run the unit and simulation tests whose names contain NAME.
one-unit: setup
	$(CARGO) test $(CHECK) --lib -- $(NAME)

## make one-process NAME=...: run the process tests whose names contain NAME.
one-process: FILTER = $(NAME)
one-process: processes

## make clients: test the clients in other languages against local clusters.
clients: setup programs
	@scripts/clients "$(CARGO_TARGET_DIR)/release"

## make redis-libraries: test unmodified Redis libraries against Redis and against a local cluster.
redis-libraries: setup programs
	@scripts/redis-libraries "$(CARGO_TARGET_DIR)/release"

## make generated-clients: test the Go and TypeScript clients that openapi-generator makes from /openapi.json.
generated-clients: setup programs
	@scripts/generated-clients "$(CARGO_TARGET_DIR)/release"

## make kubernetes: test the manifests on a real one-machine Kubernetes cluster; needs root and micromamba.
kubernetes: setup programs
	@scripts/kubernetes "$(CARGO_TARGET_DIR)/release"

## make alerts: check the Prometheus alerts and run their unit tests.
alerts:
	@scripts/alerts

## make docs: build the documentation site in site/.
docs: setup
	@scripts/book site

## make dist: build the release in dist/: an archive and, on Debian, a package.
dist: setup programs
	@scripts/dist "$(CARGO_TARGET_DIR)/release" dist

## make audit: check the dependencies for known vulnerabilities; needs the advisory database.
audit: setup
	@scripts/deny advisories

# The programs of the long runs, all optimised.
long-runs: setup
	$(CARGO) build $(PROFILE) --workspace --bins --features kvnode/faults --locked
	$(MAKE) programs

## make cuts: test network partitions and delays between processes and between containers; needs root.
cuts: long-runs
	scripts/cuts "$(CARGO_TARGET_DIR)/release" --rounds 2

## make soak: run for six hours under mixed faults, reporting about every five minutes; SOAK=--help lists the options.
soak: long-runs
	scripts/own-network "$(CARGO_TARGET_DIR)/release/soak" --seed "$${RINGKV_SEED:-$$RANDOM}" $(SOAK)

## make model: model-check every state of a small cluster with two plans and two crashes.
model: setup
	$(CARGO) build $(PROFILE) --workspace --example model --locked
	"$(CARGO_TARGET_DIR)/release/examples/model"

## make mutants: check that the tests catch each of a list of deliberate bugs.
mutants: setup
	scripts/mutants

## make schemathesis: generate requests from /openapi.json and validate the responses against it.
schemathesis: setup programs
	@scripts/schemathesis "$(CARGO_TARGET_DIR)/release"

## make chaos: run the long fault-injection tests, about an hour; RINGKV_SEED=N repeats a fault schedule.
chaos: long-runs cuts
	"$(CARGO_TARGET_DIR)/release/linearizability" --seed "$${RINGKV_SEED:-$$RANDOM}" --operations 20000
	"$(CARGO_TARGET_DIR)/release/linearizability" --seed "$${RINGKV_SEED:-$$RANDOM}" --operations 20000 --plans
	"$(CARGO_TARGET_DIR)/release/kills" --kills 21 --partitions 256
	"$(CARGO_TARGET_DIR)/release/absence" --mebibytes 256
	"$(CARGO_TARGET_DIR)/release/counter"
	"$(CARGO_TARGET_DIR)/release/matrix"

## make bench: compare ringkv with etcd and Redis, and write charts to bench.html. It takes half an hour;
## BENCH=--quick takes minutes, and BENCH=--help lists the parts. BENCH=large uses more data than fits in memory.
bench: setup
	$(CARGO) build $(PROFILE) --workspace --bin kvnode --bin kvctl --bin bench --locked
	@"$(CARGO_TARGET_DIR)/release/bench" $(BENCH)

## make capacity: run three nodes with 10 GiB of data and 1 GiB of memory each, through a join and a node crash.
## It needs root for memory cgroups, and 50 GiB free in TMPDIR (default: /var/tmp); CAPACITY=--help lists the options.
capacity: setup
	$(CARGO) build $(PROFILE) --workspace --bin kvnode --bin kvctl --bin capacity --locked
	@TMPDIR="$${TMPDIR:-/var/tmp}" "$(CARGO_TARGET_DIR)/release/capacity" $(CAPACITY)

## make fleet: run 120 nodes on this machine through a join and the loss of a zone. It needs 20 GiB of memory;
## FLEET=--help lists the options.
fleet: long-runs
	@TMPDIR="$${TMPDIR:-/var/tmp}" "$(CARGO_TARGET_DIR)/release/fleet" $(FLEET)

clean:
	rm -rf "$(DIR)"

# Two commands: `make demo` shows the main job, `make test` passes everything. Nothing is needed before them but Rust, Node.js 26,
# a C++ compiler and Debian's packages, which `.ci/setup` installs (it says what, and asks when a person is at the terminal).
#
#   make demo            boot three hosts, push apps, kill a host, and leave the cluster running; the next time, start it again
#   make demo NEW=1      delete that cluster with its apps, and begin anew
#   make demo ONCE=1     the same on a cluster of its own, and stop it; fails if anything fell short; writes target/demo.json
#   make demo NEW=1 RUNTIME=process
#                        the same without containers; runc is the default, crun, runsc and docker work too
#   make demo NEW=1 RUNTIME=runc NETWORK=own
#                        and every job of an app at an address of its own, where other apps do not reach it
#   make demo NEW=1 HOSTS=netns
#                        the same on hosts in network namespaces, with addresses of their own and a firewall; as root
#   make demo NEW=1 STORE=etcd
#                        the same with the cluster's data in etcd, instead of the hosts' own store; zookeeper works too
#   make demo TOPOLOGY=acme
#                        an airline over three zones: two services, a database, the autoscaler, the dashboard, and each fault of
#                        flynn-chaos once; needs root
#   make stop            stop the cluster that `make demo` left running
#   make build           release binaries of the platform, in target/release
#   make package         the same as a Debian package, and as a tarball for other distributions, in target/dist
#   make test            install and start what the tests need, run everything
#   make upgrade-test    upgrade three hosts from the release before, the commit in .ci/previous, one after the other and under load;
#                        `make test` only has this release read what the one before wrote
#   make soak            the tests that kill and disturb at random, many times as often as `make test`
#   make properties      the property tests on new random cases, 2,000 each or CASES=; `make test` always draws the same ones
#   make sim HOURS=50    members of the store on an invented network, under faults, for that many hours of its time; SEED= chooses
#                        where to begin; writes target/sim.json
#   make mutants         plant mistakes in the Raft and lease core, one at a time, and see that the tests notice; half an hour
#   make check           formatting, lints, import directions, dependencies (deny.toml)
#   make publishable     before a release: the crates as packages, each feature alone, documentation; CI does not run it
#   make semver          find changes of the libraries' API since 0.1 that the version does not allow; needs cargo-semver-checks;
#                        CRATE=flynn-sched for one
#   make bench           run the benches side by side with their peers (BENCH=router for one); writes target/bench/*.json
#   make clean           delete the build, and the cluster of `make demo` with its apps; refuses while that runs

SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help

CACHE ?= $(or $(XDG_CACHE_HOME),$(HOME)/.cache)/flynn
CARGO_TARGET_DIR ?= $(CURDIR)/target
export CARGO_TARGET_DIR
# Links the RocksDB that .ci/rocksdb compiled for the profile, unless the caller brought one.
ROCKSDB = export ROCKSDB_LIB_DIR="$${ROCKSDB_LIB_DIR:-$$(.ci/rocksdb '$(CACHE)/rocksdb' $(PROFILE))}" ROCKSDB_STATIC=1
PROFILE = dev
build package sim bench: PROFILE = release
# The platform, its dashboard, the command flynn, flynn-chaos, sdutil, the jobs' shim and flynn-discoverd.
BUILD = cargo build --locked -p flynn-distribution -p flynn-dashboard -p flynn-chaos -p flynn-controller -p flynn-sdutil -p flynn-host -p flynn-discovery --features flynn-controller/cli,flynn-host/docker,flynn-discovery/discoverd
TEST = cargo test --locked --workspace --all-features
STARTED = export FLYNN_BUILD_STARTED=$$(date +%s.%N)

.PHONY: help demo stop test upgrade-test soak properties sim mutants check publishable semver bench build package clean
help:
	@sed -n 's/^#   //p' Makefile

build:
	@.ci/setup build
	@$(ROCKSDB); echo "build: compiling the platform's binaries"; $(BUILD) --release
	@echo "build: they are in $(CARGO_TARGET_DIR)/release"

package:
	@.ci/setup build package
	@$(ROCKSDB); export FLYNN_RELEASE="$$(sed -n '/^\[workspace.package\]/,/^$$/s/^version = "\(.*\)"/\1/p' Cargo.toml)+$$(git rev-parse --short HEAD)"; \
	echo "package: compiling the platform's binaries, release $$FLYNN_RELEASE"; $(BUILD),flynn-distribution/package --release
	@examples/distribution/package/build '$(CARGO_TARGET_DIR)/release' '$(CARGO_TARGET_DIR)/dist'

demo:
	@.ci/setup build demo $(if $(filter-out process,$(or $(RUNTIME),runc)),containers $(filter crun runsc docker,$(RUNTIME))) $(STORE) $(if $(HOSTS),netns) $(if $(filter acme,$(TOPOLOGY)),netns chaos)
	@$(STARTED); $(ROCKSDB); \
	echo "demo: compiling the platform's binaries"; $(BUILD) -p flynn-demo; \
	export FLYNN_BUILD_FINISHED=$$(date +%s.%N); \
	exec "$$CARGO_TARGET_DIR/debug/flynn-demo" $(if $(ONCE),--once) $(if $(NEW),--new) $(if $(RUNTIME),--runtime $(RUNTIME)) $(if $(NETWORK),--network $(NETWORK)) $(if $(STORE),--store $(STORE)) $(if $(HOSTS),--hosts $(HOSTS)) $(if $(TOPOLOGY),--topology $(TOPOLOGY)) --apps examples/apps --table target/demo.json

stop:
	@exec "$$CARGO_TARGET_DIR/debug/flynn-demo" --stop

# Many tests mostly wait, so more run at once than there are cores.
test: export RUST_TEST_THREADS ?= $(shell echo $$(($$(nproc) + 2)))
# The same cases of the properties each time, so that only a change fails them. `make properties` draws new ones.
test: export PROPTEST_RNG_SEED ?= 1
test:
	@.ci/setup build demo netns chaos containers crun runsc docker etcd zookeeper test package
	@$(ROCKSDB); \
	echo "test: compiling"; $(TEST) --no-run; \
	echo "test: running"; PATH="$$PATH:$(CACHE)/seaweedfs/bin" FLYNN_TEST_REQUIRE=$${FLYNN_TEST_REQUIRE:-redis,nginx,git,ssh,python,node,runc,crun,runsc,docker,etcd,zookeeper,avahi,wireguard} \
	    $(TEST) --no-fail-fast

# As in `make test`, so that nothing is compiled twice.
upgrade-test:
	@.ci/setup build containers test
	@$(ROCKSDB); echo "upgrade-test: compiling"; $(TEST) --no-run; \
	FLYNN_PREVIOUS=$$(.ci/previous-release '$(CACHE)/previous'); export FLYNN_PREVIOUS; \
	$(TEST) --test it -- upgrade::

# One name at a time: the distribution's tests take a single filter.
soak:
	@.ci/setup build containers etcd zookeeper test
	@$(ROCKSDB); export FLYNN_SOAK=1; \
	$(TEST) --lib -- whatever_happens_acknowledged; \
	for name in churn:: stays_linearizable in_a_row a_power_cut_of_all_hosts whatever_befalls stood_still no_server_sees workflows:: rsyslog_misses memory_stays_bounded; do \
	    $(TEST) --test it -- --nocapture $$name; \
	done

# By the names of their functions, as no filter tells them from other tests.
properties:
	@.ci/setup build
	@$(ROCKSDB); export PROPTEST_CASES=$(or $(CASES),2000) PROPTEST_MAX_GLOBAL_REJECTS=1000000; \
	for name in $$(git grep -l 'proptest! {' -- '*.rs' | xargs sed -sn '/proptest! {/,$${/#\[test\]/{n;s/^ *fn \([a-z_0-9]*\)(.*/\1/p}}'); do \
	    echo "properties: $$name"; $(TEST) -q --lib --test it -- $$name | { grep -v '^$$\|^running \|^test result: ok' || true; }; \
	done

sim:
	@.ci/setup build
	@$(ROCKSDB); export HOURS=$(or $(HOURS),1) SEED=$(SEED) REPORT='$(CARGO_TARGET_DIR)/sim.json'; \
	cargo test --locked --release -p flynn-discovery --features raft --lib simulation -- --ignored; \
	cat "$$REPORT"

mutants:
	@.ci/setup build
	@$(ROCKSDB); .ci/mutants

check:
	@.ci/setup build check
	@.ci/check
	@$(ROCKSDB); echo "check: lints"; cargo clippy -q --locked --workspace --all-features --all-targets -- -D warnings

publishable:
	@.ci/setup build
	@$(ROCKSDB); .ci/publishable

# The commit of the tag v0.1.0, so that a clone needs no tags; and the crates that it had.
V0_1 = 617fbab23ddd9d4096dd5ec537f67a76de55955c
V0_1_CRATES = flynn-controller flynn-discovery flynn-host flynn-receive flynn-router flynn-sched flynn-sdutil
semver:
	@.ci/setup build
	@cargo semver-checks --version >/dev/null 2>&1 || { echo "semver: cargo-semver-checks is missing: install it with \`cargo install --locked cargo-semver-checks\`" >&2; exit 1; }
	@$(ROCKSDB); cargo semver-checks --baseline-rev $(V0_1) $(addprefix -p ,$(or $(CRATE),$(V0_1_CRATES)))

# These benches run our programs.
RUNS_PROGRAMS = $(filter databases host push,$(or $(BENCH),push))
BENCHED = appliance benches controller dashboard distribution host
bench:
	@.ci/setup build demo containers crun runsc bench
	@$(ROCKSDB); $(if $(RUNS_PROGRAMS),cargo build --locked --release $(addprefix -p flynn-,$(BENCHED)) --features flynn-benches/programs;) \
	cargo bench --locked -p flynn-benches $(if $(RUNS_PROGRAMS),--features programs) $(if $(BENCH),--bench $(BENCH))

# Each daemon holds a lock on its settings.
clean:
	@for lock in $(wildcard $(CARGO_TARGET_DIR)/demo*/host*/host.toml $(CARGO_TARGET_DIR)/demo*/once/host*/host.toml); do \
	    flock --nonblock "$$lock" true || { echo "clean: the demo's cluster is running: stop it with \`make stop\`; then \`make clean\` deletes it with its apps" >&2; exit 1; }; \
	done
	cargo clean

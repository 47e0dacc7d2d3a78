# hafleet: the commands that people and CI use. `make help` lists them.

SHELL := /bin/bash
.SHELLFLAGS := -eu -o pipefail -c
CARGO ?= cargo
# A session may keep builds elsewhere: CARGO_TARGET_DIR is respected everywhere.
TARGET_DIR := $(or $(CARGO_TARGET_DIR),target)
TOOLS := .tools
PROFILE ?= dev
PROFILE_DIR := $(if $(filter dev,$(PROFILE)),debug,$(PROFILE))
HAFLEET := $(abspath $(TARGET_DIR))/$(PROFILE_DIR)/hafleet
# The binary without the `ec2` feature. It is a hard link, because Cargo writes both variants to $(HAFLEET).
HAFLEET_WITHOUT_EC2 := $(abspath $(TARGET_DIR))/$(PROFILE_DIR)/without-ec2/hafleet

# Programs and files that the build, the demo and the tests need, and the Debian and Ubuntu packages that have them.
# etcd's client compiles its protocol when it is built.
BUILD_PROGRAMS := cc:gcc protoc:protobuf-compiler /usr/include/google/protobuf/descriptor.proto:libprotobuf-dev
RUN_PROGRAMS := $(BUILD_PROGRAMS) haproxy:haproxy iptables:iptables nft:nftables ip:iproute2
# The library that gives a process a wall clock of its own, where Debian and Ubuntu have it.
FAKETIME := /usr/lib/$(shell uname -m)-linux-gnu/faketime/libfaketimeMT.so.1:libfaketime
TEST_PROGRAMS := $(RUN_PROGRAMS) $(FAKETIME) etcd:etcd-server dockerd:docker.io openssl:openssl curl:curl python3:python3 knotd:knot keepalived:keepalived prometheus:prometheus chromedriver:chromium-driver

# GiB of memory needed to build the EC2 SDK: 8 for its compiler process, and 2 for the others.
BUILD_MEMORY := 10
EC2_NOTICE := the first build of the EC2 SDK takes several minutes and $(BUILD_MEMORY) GiB of memory

.PHONY: help
help: ## list these commands
	@sed -n 's/^\([a-z-]*\):.*## /  make \1\t/p' $(MAKEFILE_LIST) | expand -t 22

.PHONY: demo
demo: deps build-without-ec2 ## run three load balancers on this machine; options: FOR=30s, NODES=5, DIR=somewhere
	@$(HAFLEET_WITHOUT_EC2) demo $(if $(NODES),--nodes $(NODES)) $(if $(DIR),--dir $(DIR)) $(if $(FOR),--for $(FOR))

.PHONY: demo-aws
demo-aws: deps build $(TOOLS)/venv/.complete ## run the demo with EC2 discovery and Route 53, against a local emulator
	@scripts/install-missing curl:curl
	@$(TOOLS)/venv/bin/python -I scripts/demo-aws $(HAFLEET)

.PHONY: check
check: format lint-workspace build-tests ## formatting, clippy, and the tests that need no root
	HAFLEET_BIN=$(HAFLEET) HAFLEET_PYTHON=$(abspath $(TOOLS))/venv/bin/python scripts/run-tests --unprivileged

.PHONY: test
test: build-tests ## run all tests; as root also whole fleets in network namespaces
	HAFLEET_BIN=$(HAFLEET) HAFLEET_PYTHON=$(abspath $(TOOLS))/venv/bin/python scripts/run-tests

.PHONY: build-tests
build-tests: test-deps build-without-ec2 ## build the tests, and the binaries that they run
	@echo "building hafleet and its tests; $(EC2_NOTICE)"
	$(CARGO) build --workspace --all-targets

.PHONY: test-more
test-more: explore fuzz simulate simulate-mutations test-long ## what takes longer than the tests, one after the other (an hour or two)

.PHONY: test-long
test-long: test-deps build ## faults, attacks and health for as long as they would really last, and a fleet's years (45 minutes)
	HAFLEET_LONG=1 HAFLEET_BIN=$(HAFLEET) HAFLEET_PYTHON=$(abspath $(TOOLS))/venv/bin/python \
	  $(CARGO) nextest run --profile long --run-ignored all -p hafleet-tests --test e2e \
	  -E 'test(/^(publication_(faults|addresses|leaders)|partitions|elastic_ips|certificates_ordered|attack|years|alerts|generations)::/)'
	$(MAKE) test-rollouts

.PHONY: test-rollouts
test-rollouts: test-deps build ## load balancers try specs while agents die, 20 times; FROM=… has an agent of that revision among them
	$(if $(FROM),HAFLEET_PREVIOUS=$$(scripts/build-revision $(FROM))) HAFLEET_LONG=1 HAFLEET_BIN=$(HAFLEET) \
	  $(CARGO) nextest run --profile long --run-ignored all -p hafleet-tests --test e2e -E 'test(/^rollout_faults::/)'

.PHONY: lint
lint: format lint-workspace lint-build-reuse lint-modules lint-apart ## formatting and lints of all code

.PHONY: lint-workspace
lint-workspace: build-deps # lints of what is shipped, and of its tests
	$(CARGO) clippy --workspace --all-targets -- -D warnings

.PHONY: lint-build-reuse
lint-build-reuse: # whether crates/workspace-hack is up to date
	scripts/check-build-reuse

.PHONY: lint-modules
lint-modules: # whether the modules of the agent's crates are free of import cycles
	scripts/check-module-cycles

.PHONY: lint-apart
lint-apart: build-deps # lints of the packages that are built apart from the workspace
	$(CARGO) clippy --manifest-path tests/exhaustive/Cargo.toml --all-targets -- -D warnings
	$(CARGO) clippy --manifest-path fuzz/Cargo.toml --all-targets -- -D warnings

.PHONY: deny
deny: $(TOOLS)/venv/.complete ## whether licences, sources and known vulnerabilities of the dependencies are as deny.toml has them
	@scripts/check-dependencies $(TOOLS)/venv/bin/cargo-deny

.PHONY: format
format: ## whether the code is formatted
	$(CARGO) fmt --all --check
	$(CARGO) fmt --manifest-path tests/exhaustive/Cargo.toml --check
	$(CARGO) fmt --manifest-path fuzz/Cargo.toml --check

.PHONY: bench
bench: test-deps ## measure; ONLY=fleet, node, change, metrics, elb, discovery, dns, cluster, questions, dashboard, rollout, acme, reach, addresses, versions or limits for one group; writes bench-results.json. ONLY=build measures build times instead
ifeq ($(ONLY),build)
	@scripts/bench-build
else
	$(CARGO) build --profile dist --workspace --bin hafleet
	$(CARGO) build --profile fast --workspace --bin bench
	HAFLEET_BIN=$(abspath $(TARGET_DIR))/dist/hafleet $(abspath $(TARGET_DIR))/fast/bench $(if $(ONLY),--only $(ONLY))
endif

.PHONY: simulate
simulate: build-deps ## whole fleets under faults, by seed: SEEDS=100000 of them, FROM=0; ends with a line that counts them
	$(CARGO) run --quiet --profile fast -p hafleet-simulation --bin simulate -- --seeds $(or $(SEEDS),10000) --from $(or $(FROM),0)

.PHONY: simulate-mutations
simulate-mutations: build-deps ## break one rule after the other on purpose, and see that the simulation notices: SEEDS=5000 each, FROM=0
	$(CARGO) run --quiet --profile fast -p hafleet-simulation --bin simulate -- --flaws --seeds $(or $(SEEDS),5000) --from $(or $(FROM),0)

.PHONY: explore
explore: build-deps ## all that a small fleet can do; BOUNDS="--nodes 3 --claims 2 --writes 3 --depth 12" goes further
	$(if $(BOUNDS),$(CARGO) run --quiet --release --manifest-path tests/exhaustive/Cargo.toml -- $(BOUNDS),$(CARGO) test --manifest-path tests/exhaustive/Cargo.toml -- --nocapture)

.PHONY: lint-protocol
lint-protocol: ## lint the protocol, and hold it against what was released (installs buf by npm)
	@scripts/check-protocol $(TOOLS)/buf

.PHONY: test-clients
test-clients: build $(TOOLS)/ansible/.complete ## have clients in Go and TypeScript, AWS's SDK and Ansible drive a fleet; needs Go and Node.js
	@scripts/test-clients $(HAFLEET) $(abspath $(TOOLS))/ansible

$(TOOLS)/ansible/.complete: scripts/install-ansible
	@$< $(dir $@)
	@touch $@

.PHONY: haproxy-versions
haproxy-versions: ## put other versions of HAProxy into .tools/haproxy, and say which could not be had; VERSIONS="3.2 3.4"
	@scripts/install-haproxy-versions $(TOOLS)/haproxy $(VERSIONS)

.PHONY: test-versions
test-versions: test-deps haproxy-versions ## run the tests of one HAProxy, and a fleet's, with each of those; VERSIONS="3.2 3.4"
	HAFLEET_BIN=$(HAFLEET) HAFLEET_PYTHON=$(abspath $(TOOLS))/venv/bin/python \
	  scripts/test-versions $(TOOLS)/haproxy $(VERSIONS)

.PHONY: soak
soak: test-deps build ## break a fleet at random for FOR=10m; SEED=n for the same faults again, NODES=5
	$(CARGO) build --profile $(PROFILE) --workspace --bin soak
	HAFLEET_BIN=$(HAFLEET) $(abspath $(TARGET_DIR))/$(PROFILE_DIR)/soak $(if $(FOR),--for $(FOR)) $(if $(SEED),--seed $(SEED)) $(if $(NODES),--nodes $(NODES))

.PHONY: upgrade-test
upgrade-test: test-deps build ## replace the agents of revision FROM=… one by one by those of this one, under load
	HAFLEET_BIN=$(HAFLEET) scripts/test-upgrade $(FROM)

.PHONY: keep-release
keep-release: test-deps build ## keep what this tree offers and stores as RELEASE=v0.1.0, which all later ones are held to
	$(CARGO) build --profile $(PROFILE) --workspace --bin keep-release
	HAFLEET_BIN=$(HAFLEET) $(abspath $(TARGET_DIR))/$(PROFILE_DIR)/keep-release $(RELEASE)
	@scripts/check-protocol $(TOOLS)/buf
	$(TOOLS)/buf/node_modules/.bin/buf build -o tests/released/$(RELEASE)/protocol.binpb

.PHONY: apply-test
apply-test: test-deps build ## apply one spec after the other, COUNT=1000 in a row, under load
	HAFLEET_BIN=$(HAFLEET) HAFLEET_APPLIES=$(or $(COUNT),1000) $(CARGO) test -p hafleet-tests --test e2e -- --exact --nocapture --include-ignored trials::applies_in_a_row

.PHONY: fuzz
fuzz: ## give the parsers random input, each for SECONDS=60; needs a nightly toolchain
	@scripts/run-fuzz $(or $(SECONDS),60)

.PHONY: build
build: memory build-deps ## build the full binary; PROFILE=release optimises it, PROFILE=dist adds fat LTO
	@echo "building hafleet ($(PROFILE)); $(EC2_NOTICE)"
	$(CARGO) build --profile $(PROFILE) --package hafleet-cli

.PHONY: build-without-ec2
build-without-ec2: build-deps # the binary that the demo runs
	$(CARGO) build --profile $(PROFILE) --package hafleet-cli --no-default-features
	@mkdir -p $(dir $(HAFLEET_WITHOUT_EC2)) && ln -f $(HAFLEET) $(HAFLEET_WITHOUT_EC2)

.PHONY: workspace-hack
workspace-hack: ## regenerate crates/workspace-hack after a change to dependencies (installs cargo-hakari)
	@$(CARGO) hakari --version >/dev/null 2>&1 || $(CARGO) install --debug --locked cargo-hakari
	$(CARGO) hakari generate
	$(CARGO) hakari manage-deps --yes

.PHONY: packages
packages: memory build-deps ## build the Debian packages and a tarball for other distributions, with checksums and an SBOM, into PACKAGES=$(TARGET_DIR)/packages
	@scripts/install-missing strip:binutils dpkg-shlibdeps:dpkg-dev xz:xz-utils lintian:lintian
	@cargo cyclonedx --version >/dev/null 2>&1 || $(CARGO) install --quiet --locked cargo-cyclonedx@0.5.10
	scripts/build-shipped
	@scripts/build-packages $(abspath $(TARGET_DIR))/dist/hafleet $(or $(PACKAGES),$(TARGET_DIR)/packages)
	lintian --fail-on error,warning $(or $(PACKAGES),$(TARGET_DIR)/packages)/*.deb

.PHONY: test-packages
test-packages: ## try the package on clean machines of Debian 12 and 13, and the image that is built from it; needs root. FROM=v0.1.0 changes over from there, too
	@scripts/install-missing debootstrap:debootstrap buildah:buildah openssl:openssl etcd:etcd-server etcdctl:etcd-client bc:bc
	for suite in bookworm trixie; do scripts/test-packages $(or $(PACKAGES),$(TARGET_DIR)/packages)/hafleet_*.deb $(TOOLS)/roots $$suite; done
	$(if $(FROM),scripts/test-packages $(or $(PACKAGES),$(TARGET_DIR)/packages)/hafleet_*.deb $(TOOLS)/roots bookworm "$$(scripts/build-revision $(FROM))")
	scripts/test-ansible $(or $(PACKAGES),$(TARGET_DIR)/packages)/hafleet_*.deb $(abspath $(TARGET_DIR))/dist/hafleet $(TOOLS)/roots
	scripts/test-image $(or $(PACKAGES),$(TARGET_DIR)/packages)/hafleet_*.deb $(TOOLS)/roots/bookworm

.PHONY: test-install
test-install: test-deps ## install with cargo from a git URL, and run the demo with that
	@scripts/test-install

.PHONY: release
release: test-deps ## make and tag a release of this tree, VERSION=0.4.0; says what is left for a person
	@scripts/release $(VERSION)

.PHONY: manual
manual: build ## write the manual pages and shell completions to $(TARGET_DIR)/manual
	@mkdir -p $(TARGET_DIR)/manual
	@$(HAFLEET) man --dir $(TARGET_DIR)/manual
	@for shell in bash zsh fish; do $(HAFLEET) completions $$shell > $(TARGET_DIR)/manual/hafleet.$$shell; done
	@echo "manual pages and completions are in $(TARGET_DIR)/manual"

.PHONY: screenshots
screenshots: test-deps build ## take the book's pictures of the dashboard anew, into docs/src/images
	HAFLEET=$(HAFLEET) $(TOOLS)/venv/bin/python -B tests/python/screenshots.py docs/src/images

.PHONY: reference
reference: build-deps ## write the pages on the command line and on columns anew, which are made from the code
	HAFLEET_WRITE_REFERENCE=1 $(CARGO) test --package hafleet-cli --lib -- book_tests::reference

.PHONY: docs
docs: ## build the book into docs/book (installs mdbook with cargo if it is missing)
	@command -v mdbook >/dev/null || $(CARGO) install --locked mdbook
	mdbook build docs

.PHONY: memory
memory: # says when a build is likely to be ended for want of memory
	@awk '/^(MemTotal|SwapTotal):/ { kib += $$2 } END { if (kib < $(BUILD_MEMORY) * 1048576) \
	  printf "this machine has %.1f GiB of memory and swap, and the first build of the EC2 SDK needs $(BUILD_MEMORY): add swap if the compiler is killed\n", kib / 1048576 }' /proc/meminfo

.PHONY: build-deps
build-deps: ## install what the build needs and this machine lacks
	@scripts/install-missing $(BUILD_PROGRAMS)

.PHONY: deps
deps: ## install what the demo needs and this machine lacks
	@scripts/install-missing $(RUN_PROGRAMS)

.PHONY: test-deps
test-deps: memory ## install what the tests need and this machine lacks
	@scripts/install-missing $(TEST_PROGRAMS)
	@scripts/install-nextest
	@$(MAKE) --no-print-directory test-tools

.PHONY: test-tools
test-tools: $(TOOLS)/venv/.complete $(TOOLS)/statsd/.complete $(TOOLS)/pebble/.complete ## what tests need and Debian has not, in .tools

$(TOOLS)/venv/.complete: tests/python/requirements.txt
	@scripts/install-python-tools $(TOOLS)/venv $<
	@touch $@

$(TOOLS)/statsd/.complete: scripts/install-statsd
	@$< $(dir $@)
	@touch $@

$(TOOLS)/pebble/.complete: scripts/install-pebble
	@$< $(dir $@)
	@touch $@

.PHONY: clean
clean: ## remove what was built and installed inside this directory
	$(CARGO) clean
	rm -rf $(TOOLS) docs/book bench-results.json

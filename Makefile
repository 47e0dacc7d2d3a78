# Build, test and release commands for developers and CI. `make help` lists them.

SHELL := /bin/bash
.SHELLFLAGS := -eu -o pipefail -c
CARGO ?= cargo
# Every target honours CARGO_TARGET_DIR.
TARGET_DIR := $(or $(CARGO_TARGET_DIR),target)
TOOLS := .tools
PROFILE ?= dev
PROFILE_DIR := $(if $(filter dev,$(PROFILE)),debug,$(PROFILE))
HAFLEET := $(abspath $(TARGET_DIR))/$(PROFILE_DIR)/hafleet
# The binary without the `ec2` feature. It is a hard link, because Cargo writes both variants to $(HAFLEET).
HAFLEET_WITHOUT_EC2 := $(abspath $(TARGET_DIR))/$(PROFILE_DIR)/without-ec2/hafleet

# The packages that test builds select. Linking the benchmarks would only slow those builds down.
TESTED := --workspace --exclude hafleet-benchmarks

# Records that a suite has passed, for `make release`. The digest is taken before anything is built.
PRODUCT_DIGEST := $(shell scripts/passed-suites digest)
RECORD_PASS = scripts/passed-suites record $@ $(PRODUCT_DIGEST)

# System dependencies of the build, the demo and the tests, as PROGRAM:PACKAGE or /PATH:PACKAGE for Debian and Ubuntu.
# The etcd-client crate needs protoc at build time.
BUILD_PROGRAMS := cc:gcc protoc:protobuf-compiler /usr/include/google/protobuf/descriptor.proto:libprotobuf-dev
RUN_PROGRAMS := $(BUILD_PROGRAMS) haproxy:haproxy iptables:iptables nft:nftables ip:iproute2
# Tests preload libfaketime to shift an agent's wall clock.
FAKETIME := /usr/lib/$(shell uname -m)-linux-gnu/faketime/libfaketimeMT.so.1:libfaketime
TEST_PROGRAMS := $(RUN_PROGRAMS) $(FAKETIME) etcd:etcd-server dockerd:docker.io openssl:openssl age:age curl:curl jq:jq strace:strace /usr/bin/python3:python3 knotd:knot unbound:unbound keepalived:keepalived fail2ban-server:fail2ban prometheus:prometheus chromedriver:chromium-driver nginx:nginx-light
# The servers of the PostgreSQL and mail examples. Debian's Postfix replaces any other mail server.
EXAMPLE_PROGRAMS := pg_ctlcluster:postgresql postfix:postfix /usr/lib/dovecot/imap:dovecot-imapd
# Kubernetes is installed unless HAFLEET_KUBERNETES names the absolute path of a directory that already has its programs.
KUBERNETES := $(if $(HAFLEET_KUBERNETES),,$(TOOLS)/kubernetes/.complete)

# GiB of memory needed to build the EC2 SDK: 8 for its compiler process, and 2 for the others.
BUILD_MEMORY := 10
EC2_NOTICE := the first build of the EC2 SDK takes several minutes and $(BUILD_MEMORY) GiB of memory

.PHONY: help
help: ## list the targets
	@sed -n 's/^\([a-z-]*\):.*## /  make \1\t/p' $(MAKEFILE_LIST) | expand -t 22

.PHONY: demo
demo: deps build-without-ec2 ## run three load balancers on this machine; options: FOR=30s, NODES=5, DIR=path
	@$(HAFLEET_WITHOUT_EC2) demo $(if $(NODES),--nodes $(NODES)) $(if $(DIR),--dir $(DIR)) $(if $(FOR),--for $(FOR))

.PHONY: demo-aws
demo-aws: deps build $(TOOLS)/venv/.complete ## run the demo with EC2 discovery and Route 53, against a local emulator
	@scripts/install-missing curl:curl
	@$(TOOLS)/venv/bin/python -I scripts/demo-aws $(HAFLEET)

.PHONY: check
check: memory format lint-workspace ## the quick check: formatting, clippy and the unit tests
	@scripts/install-missing haproxy:haproxy openssl:openssl
	@scripts/install-nextest
	$(CARGO) nextest run --profile unit $(TESTED) --lib

.PHONY: check-more
check-more: format lint-workspace build-tests ## check formatting, run clippy, and run all tests that do not need root
	HAFLEET_BIN=$(HAFLEET) HAFLEET_PYTHON=$(abspath $(TOOLS))/venv/bin/python scripts/run-tests unprivileged

.PHONY: test
test: build-tests ## run the unit tests and the fast tier of the others; as root, this includes end-to-end tests of each feature
	HAFLEET_BIN=$(HAFLEET) HAFLEET_PYTHON=$(abspath $(TOOLS))/venv/bin/python scripts/run-tests fast
	@$(RECORD_PASS)

.PHONY: test-slow
test-slow: build-tests ## run the slow tier: the tests that take long or need the machine to themselves; most need root
	HAFLEET_BIN=$(HAFLEET) HAFLEET_PYTHON=$(abspath $(TOOLS))/venv/bin/python scripts/run-tests slow
	@$(RECORD_PASS)

.PHONY: build-tests
build-tests: test-deps build-without-ec2 ## build the tests and the binaries that they run
	@echo "building hafleet and its tests; $(EC2_NOTICE)"
	$(CARGO) build $(TESTED) --all-targets

.PHONY: test-more
test-more: explore fuzz simulate simulate-mutations test-long ## run explore, fuzz, simulate, simulate-mutations and test-long (about 3 hours)

.PHONY: test-long
test-long: test-long-faults test-long-acme test-long-scale test-rollouts ## run test-long-faults, test-long-acme, test-long-scale and test-rollouts (about 2 hours)

.PHONY: test-long-faults
test-long-faults: test-deps build $(TOOLS)/roots/maintenance/.complete ## run the fault, attack and alert tests with realistic durations
	@scripts/install-missing $(EXAMPLE_PROGRAMS)
	HAFLEET_LONG=1 HAFLEET_BIN=$(HAFLEET) HAFLEET_PYTHON=$(abspath $(TOOLS))/venv/bin/python \
	  $(CARGO) nextest run --profile long --run-ignored all -p hafleet-tests --test e2e
	@$(RECORD_PASS)

# Each of the 120 restarts verifies a store of 100 MB, which takes an unoptimised redb up to a minute.
.PHONY: test-long-acme
test-long-acme: test-deps ## manage 300 certificates for 120 simulated days
	$(MAKE) build CARGO="$(CARGO) --config profile.dev.package.redb.opt-level=2"
	HAFLEET_LONG=1 HAFLEET_BIN=$(HAFLEET) $(CARGO) nextest run --profile long-acme --run-ignored all -p hafleet-tests --test e2e
	@$(RECORD_PASS)

.PHONY: test-long-scale
test-long-scale: test-deps ## run the long form of the import tests, and fleets of up to 200 nodes in one process
	HAFLEET_LONG=1 $(CARGO) nextest run --profile long -p hafleet-haproxy --test it
	$(CARGO) nextest run --profile long --cargo-profile fast --run-ignored all -p hafleet-in-process-cluster
	@$(RECORD_PASS)

$(TOOLS)/roots/maintenance/.complete: scripts/install-maintenance-root
	@$(MAKE) --no-print-directory haproxy-versions VERSIONS=3.4
	@PATH="$$PATH:/usr/sbin" $< $(dir $@) $(TOOLS)/haproxy/3.4

.PHONY: test-rollouts
test-rollouts: test-deps build ## run 20 rollouts while killing agents; FROM=… includes an agent from that Git revision
	$(if $(FROM),HAFLEET_PREVIOUS=$$(scripts/build-revision $(FROM))) HAFLEET_LONG=1 HAFLEET_BIN=$(HAFLEET) \
	  $(CARGO) nextest run --profile rollouts --run-ignored all -p hafleet-tests --test e2e
	@$(RECORD_PASS)

.PHONY: test-kubernetes
test-kubernetes: test-deps build $(KUBERNETES) ## test Kubernetes discovery and sign-in against a real control plane; needs root (installs Kubernetes with micromamba)
	HAFLEET_BIN=$(HAFLEET) $(CARGO) nextest run --profile kubernetes --no-tests fail --run-ignored all -p hafleet-tests --test e2e

$(TOOLS)/kubernetes/.complete: scripts/install-kubernetes
	@$< $(dir $@)
	@touch $@

.PHONY: test-apps
test-apps: test-deps build-without-ec2 $(TOOLS)/apps/.complete $(TOOLS)/proxies/.complete ## use third-party applications through a fleet and through Caddy; needs root and micromamba. Options: ONLY="git-push webdav", FROM=revision, GRACE=30
	@scripts/install-missing etcdctl:etcd-client
	@$(MAKE) --no-print-directory haproxy-versions VERSIONS=3.4
	haproxy=$$(PATH="$$PATH:/usr/sbin" type -P haproxy); $(if $(FROM),previous=$$(scripts/build-revision $(FROM));) \
	  $(TOOLS)/apps/venv/bin/python -B tests/apps/run.py --logs $(TARGET_DIR)/apps $(if $(FROM),--long "$$previous" "$$haproxy") \
	  --short $(HAFLEET_WITHOUT_EC2) "$$haproxy" --short $(HAFLEET_WITHOUT_EC2) $(TOOLS)/haproxy/3.4/bin/haproxy --caddy \
	  $(if $(GRACE),--grace $(GRACE)) $(if $(ONLY),--only $(ONLY))

$(TOOLS)/apps/.complete: scripts/install-apps tests/apps/requirements.txt
	@$< $(dir $@) tests/apps/requirements.txt
	@touch $@

.PHONY: lint
lint: format lint-workspace lint-build-reuse lint-modules lint-apart lint-workflows ## check formatting, and lint all code

.PHONY: lint-workspace
lint-workspace: build-deps # lint the workspace, including its tests
	$(CARGO) clippy --workspace --all-targets -- -D warnings

.PHONY: lint-build-reuse
lint-build-reuse: # check that crates/workspace-hack is up to date
	scripts/check-build-reuse

.PHONY: lint-modules
lint-modules: # check that the modules of the agent's crates are free of import cycles
	scripts/check-module-cycles

.PHONY: lint-apart
lint-apart: build-deps # lint the fuzz targets and the model checker, which are outside the workspace but reuse its dependencies
	$(CARGO) clippy --manifest-path tests/exhaustive/Cargo.toml --target-dir $(TARGET_DIR) --all-targets -- -D warnings
	$(CARGO) clippy --manifest-path fuzz/Cargo.toml --target-dir $(TARGET_DIR) --all-targets -- -D warnings

.PHONY: deny
deny: $(TOOLS)/venv/.complete ## check the licences, sources and security advisories of dependencies against deny.toml
	@scripts/check-dependencies $(TOOLS)/venv/bin/cargo-deny

.PHONY: format
format: ## check formatting
	$(CARGO) fmt --all --check
	$(CARGO) fmt --manifest-path tests/exhaustive/Cargo.toml --check
	$(CARGO) fmt --manifest-path fuzz/Cargo.toml --check

.PHONY: bench
bench: test-deps $(if $(filter kubernetes,$(or $(ONLY),kubernetes)),$(KUBERNETES)) $(if $(filter faults proxy,$(or $(ONLY),faults)),bench-proxies) ## run the benchmarks and write bench-results.json; ONLY=fleet, node, change, metrics, elb, discovery, dns, cluster, questions, dashboard, rollout, acme, reach, addresses, versions, kubernetes, traffic, history, access, limits, teams, faults or proxy selects one group. ONLY=build measures build times instead
ifeq ($(ONLY),build)
	@scripts/bench-build
else
	@scripts/install-missing valgrind:valgrind h2load:nghttp2-client
	scripts/build-shipped
	$(CARGO) build --profile fast --workspace --bin bench
	PATH="$$PATH:/usr/sbin:$(abspath $(TOOLS))/proxies/bin" HAFLEET_BIN=$(abspath $(TARGET_DIR))/dist/hafleet \
	  $(abspath $(TARGET_DIR))/fast/bench $(if $(ONLY),--only $(ONLY))
endif

.PHONY: bench-proxies
bench-proxies: # install the proxies that the `faults` and `proxy` benchmarks run, unless they are on the PATH
	@$(MAKE) --no-print-directory haproxy-versions VERSIONS=3.4
	@type -P caddy traefik >/dev/null || $(MAKE) --no-print-directory $(TOOLS)/proxies/.complete

$(TOOLS)/proxies/.complete: scripts/install-proxies
	@$< $(dir $@)
	@touch $@

.PHONY: test-benchmarks
test-benchmarks: build-deps # run the unit tests of the benchmarks
	$(CARGO) test --quiet --package hafleet-benchmarks

.PHONY: simulate
simulate: build-deps ## run deterministic fleet simulations with injected faults, also with service discovery and with membership changes; options: SEEDS=10000, FROM=0 (the first seed)
	$(CARGO) run --quiet --profile fast -p hafleet-simulation --bin simulate -- --seeds $(or $(SEEDS),10000) --from $(or $(FROM),0)
	$(CARGO) run --quiet --profile fast -p hafleet-simulation --bin simulate -- --seeds $(or $(SEEDS),10000) --from $(or $(FROM),0) --discovery
	$(CARGO) run --quiet --profile fast -p hafleet-simulation --bin simulate -- --seeds $(or $(SEEDS),10000) --from $(or $(FROM),0) --membership

.PHONY: simulate-mutations
simulate-mutations: build-deps ## check that the simulation detects deliberately injected bugs; options: SEEDS=5000 per bug, FROM=0
	$(CARGO) run --quiet --profile fast -p hafleet-simulation --bin simulate -- --flaws --seeds $(or $(SEEDS),5000) --from $(or $(FROM),0)

.PHONY: explore
explore: build-deps ## model-check a small fleet; BOUNDS="--nodes 3 --claims 2 --writes 3 --depth 12" widens the search
	$(if $(BOUNDS),$(CARGO) run --quiet --release --manifest-path tests/exhaustive/Cargo.toml -- $(BOUNDS),$(CARGO) test --manifest-path tests/exhaustive/Cargo.toml -- --nocapture)

.PHONY: lint-protocol
lint-protocol: ## lint the protobuf files, and check them for breaking changes (installs buf with npm)
	@scripts/check-protocol $(TOOLS)/buf

.PHONY: lint-workflows
lint-workflows: $(TOOLS)/actionlint/.complete ## check the CI workflows and scripts (installs actionlint with Go)
	@scripts/install-missing shellcheck:shellcheck
	$(TOOLS)/actionlint/actionlint -ignore 'label "hafleet-(plan|apply)" is unknown' deploy/ci/github-actions.yml .github/workflows/*.yml
	shellcheck deploy/ci/hafleet-ci .ci/run scripts/passed-suites scripts/run-tests scripts/build-image scripts/build-repositories \
	  scripts/build-rpm scripts/publish scripts/require-toolchain

$(TOOLS)/actionlint/.complete: scripts/install-actionlint
	@$< $(dir $@)
	@touch $@

.PHONY: test-clients
test-clients: build $(TOOLS)/ansible/.complete ## test the Go and TypeScript clients, the AWS SDK and Ansible against a fleet; needs Go and Node.js
	@scripts/test-clients $(HAFLEET) $(abspath $(TOOLS))/ansible

$(TOOLS)/ansible/.complete: scripts/install-ansible
	@$< $(dir $@)
	@touch $@

.PHONY: haproxy-versions
haproxy-versions: ## install other HAProxy versions into .tools/haproxy, and report any that are unavailable; VERSIONS="3.2 3.4"
	@scripts/install-haproxy-versions $(TOOLS)/haproxy $(VERSIONS)

.PHONY: test-versions
test-versions: test-deps haproxy-versions ## run the version-sensitive tests against other HAProxy versions; VERSIONS="3.2 3.4"
	HAFLEET_BIN=$(HAFLEET) HAFLEET_PYTHON=$(abspath $(TOOLS))/venv/bin/python \
	  scripts/test-versions $(TOOLS)/haproxy $(VERSIONS)

.PHONY: soak
soak: test-deps build ## check the guarantees to clients under random events; options: FOR=10m, FLEETS=3, NODES=5, SEED=n, EPISODE=n, FROM=revision
	@$(MAKE) --no-print-directory haproxy-versions VERSIONS=3.4
	$(CARGO) build --profile $(PROFILE) --workspace --bin soak
	HAFLEET_BIN=$(if $(FROM),$$(scripts/build-revision $(FROM)),$(HAFLEET)) HAFLEET_PYTHON=$(abspath $(TOOLS))/venv/bin/python \
	  $(abspath $(TARGET_DIR))/$(PROFILE_DIR)/soak --logs $(abspath $(TARGET_DIR))/soak $(if $(NODES),--nodes $(NODES)) \
	  $(if $(FOR),--for $(FOR)) $(if $(FLEETS),--fleets $(FLEETS)) $(if $(SEED),--seed $(SEED)) $(if $(EPISODE),--episode $(EPISODE))

.PHONY: upgrade-test
upgrade-test: test-deps build ## test a rolling upgrade under load, from Git revision FROM=… to this tree
	HAFLEET_BIN=$(HAFLEET) scripts/test-upgrade $(FROM)

.PHONY: keep-release
keep-release: test-deps build ## save this tree's interfaces and stored formats as the compatibility baseline RELEASE=v0.1.0
	$(CARGO) build --profile $(PROFILE) --workspace --bin keep-release
	HAFLEET_BIN=$(HAFLEET) $(abspath $(TARGET_DIR))/$(PROFILE_DIR)/keep-release $(RELEASE)
	@scripts/check-protocol $(TOOLS)/buf
	$(TOOLS)/buf/node_modules/.bin/buf build -o tests/released/$(RELEASE)/protocol.binpb

.PHONY: apply-test
apply-test: test-deps build ## apply COUNT=1000 consecutive specs under load
	HAFLEET_BIN=$(HAFLEET) HAFLEET_APPLIES=$(or $(COUNT),1000) $(CARGO) nextest run --profile apply --run-ignored all -p hafleet-tests --test e2e

.PHONY: fuzz
fuzz: ## run each fuzz target for SECONDS=60 (installs cargo-fuzz)
	@scripts/run-fuzz $(or $(SECONDS),60)

.PHONY: build
build: memory build-deps ## build the full binary; PROFILE=release optimises it, PROFILE=dist adds fat LTO
	@echo "building hafleet ($(PROFILE)); $(EC2_NOTICE)"
	$(CARGO) build --profile $(PROFILE) --package hafleet-cli

.PHONY: build-without-ec2
build-without-ec2: build-deps # build the binary that the demo runs
	$(CARGO) build --profile $(PROFILE) --package hafleet-cli --no-default-features
	@mkdir -p $(dir $(HAFLEET_WITHOUT_EC2)) && ln -f $(HAFLEET) $(HAFLEET_WITHOUT_EC2)

.PHONY: workspace-hack
workspace-hack: ## regenerate crates/workspace-hack after a change to dependencies (installs cargo-hakari)
	@$(CARGO) hakari --version >/dev/null 2>&1 || $(CARGO) install --debug --locked cargo-hakari
	$(CARGO) hakari generate
	$(CARGO) hakari manage-deps --yes

PACKAGES ?= $(TARGET_DIR)/packages

.PHONY: packages
packages: memory build-deps ## build the Debian packages, an RPM and a tarball for other distributions, with checksums and an SBOM, into PACKAGES=$(TARGET_DIR)/packages
	@scripts/install-missing strip:binutils dpkg-shlibdeps:dpkg-dev xz:xz-utils lintian:lintian rpmbuild:rpm
	@cargo cyclonedx --version >/dev/null 2>&1 || $(CARGO) install --quiet --locked cargo-cyclonedx@0.5.10
	scripts/build-shipped
	@scripts/build-packages $(abspath $(TARGET_DIR))/dist/hafleet $(PACKAGES)
	lintian --fail-on error,warning $(PACKAGES)/*.deb

.PHONY: image
image: ## build the container image from the Debian package in PACKAGES, as an archive beside it; needs root
	@scripts/install-missing buildah:buildah
	scripts/build-image $(PACKAGES)/hafleet_*.deb $(PACKAGES)/hafleet-image-$$(uname -m).tar

.PHONY: test-packages
test-packages: ## test the packages from signed repositories on clean Debian 12 and 13, the Ansible role and the container image; needs root. FROM=v0.1.0 also tests migration from that release
	@scripts/install-missing debootstrap:debootstrap buildah:buildah openssl:openssl etcd:etcd-server etcdctl:etcd-client bc:bc \
	  gpg:gnupg rpmsign:rpm createrepo_c:createrepo-c apt-ftparchive:apt-utils python3:python3
	for suite in bookworm trixie; do scripts/test-packages $(PACKAGES)/hafleet_*.deb $(TOOLS)/roots $$suite; done
	scripts/test-packages $(PACKAGES)/hafleet-*.rpm $(TOOLS)/roots bookworm
	$(if $(FROM),scripts/test-packages $(PACKAGES)/hafleet_*.deb $(TOOLS)/roots bookworm "$$(scripts/build-revision $(FROM))")
	scripts/test-ansible $(PACKAGES)/hafleet_*.deb $(abspath $(TARGET_DIR))/dist/hafleet $(TOOLS)/roots
	scripts/test-image $(PACKAGES)/hafleet_*.deb $(TOOLS)/roots/bookworm

.PHONY: test-install
test-install: test-deps ## test `cargo install --git`, and run the demo tests with the installed binary
	@scripts/test-install

.PHONY: release
release: test-deps ## build and tag release VERSION=0.6.0; test, test-slow and test-long must have passed on its product code
	@scripts/release $(VERSION)

.PHONY: manual
manual: build ## write the man pages and shell completions to $(TARGET_DIR)/manual
	@mkdir -p $(TARGET_DIR)/manual
	@$(HAFLEET) man --dir $(TARGET_DIR)/manual
	@for shell in bash zsh fish; do $(HAFLEET) completions $$shell > $(TARGET_DIR)/manual/hafleet.$$shell; done
	@echo "wrote man pages and shell completions to $(TARGET_DIR)/manual"

.PHONY: screenshots
screenshots: test-deps build ## regenerate the dashboard screenshots in docs/src/images
	HAFLEET=$(HAFLEET) $(TOOLS)/venv/bin/python -B tests/python/screenshots.py docs/src/images

.PHONY: reference
reference: build-deps ## regenerate the command-line, column and metrics references from the code
	@scripts/install-nextest
	HAFLEET_WRITE_REFERENCE=1 $(CARGO) nextest run --profile reference --package hafleet-cli --package hafleet-agent --lib

.PHONY: docs
docs: ## build the manual into docs/book (installs mdbook with cargo if it is missing)
	@command -v mdbook >/dev/null || $(CARGO) install --locked mdbook
	mdbook build docs

.PHONY: memory
memory: # warn if the build is likely to run out of memory
	@awk '/^(MemTotal|SwapTotal):/ { kib += $$2 } END { if (kib < $(BUILD_MEMORY) * 1048576) \
	  printf "this machine has %.1f GiB of memory and swap, and the first build of the EC2 SDK needs $(BUILD_MEMORY) GiB; add swap if the compiler is killed\n", kib / 1048576 }' /proc/meminfo

.PHONY: build-deps
build-deps: ## install missing build dependencies
	@scripts/install-missing $(BUILD_PROGRAMS)

.PHONY: deps
deps: ## install missing demo dependencies
	@scripts/install-missing $(RUN_PROGRAMS)

.PHONY: test-deps
test-deps: memory ## install missing test dependencies
	@scripts/install-missing $(TEST_PROGRAMS)
	@scripts/install-nextest
	@$(MAKE) --no-print-directory test-tools

.PHONY: test-tools
test-tools: $(TOOLS)/venv/.complete $(TOOLS)/statsd/.complete $(TOOLS)/pebble/.complete $(TOOLS)/glewlwyd/bin/glewlwyd $(TOOLS)/keepalived/bin/keepalived ## install the test tools that are not system packages into .tools

$(TOOLS)/venv/.complete: tests/python/requirements.txt
	@scripts/install-python-tools $(TOOLS)/venv $<
	@touch $@

$(TOOLS)/statsd/.complete: scripts/install-statsd
	@$< $(dir $@)
	@touch $@

$(TOOLS)/pebble/.complete: scripts/install-pebble
	@$< $(dir $@)
	@touch $@

# The OpenID provider of the sign-in tests. It is only unpacked, because its package would set up a database and a service.
$(TOOLS)/glewlwyd/bin/glewlwyd:
	@echo "unpacking the OpenID provider Glewlwyd into $(TOOLS)/glewlwyd"
	@scripts/install-from-debian glewlwyd $@ bookworm || echo "Glewlwyd could not be installed, so two sign-in tests will fail"

# The VIP tests also run with Debian 13's keepalived, and skip that part if the mirror does not have it.
$(TOOLS)/keepalived/bin/keepalived:
	@scripts/install-keepalived $(TOOLS)/keepalived || echo "Debian 13's keepalived could not be installed"

.PHONY: clean
clean: ## remove build output and .tools
	$(CARGO) clean
	rm -rf $(TOOLS) docs/book bench-results.json

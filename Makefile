# make build        rialtod and its link rialto in target/release, with the shipping profile
# make install      copy them and the systemd unit into /usr/local: make build && sudo make install
# make deb          a Debian package of them in target/deb (ARCH=arm64 cross-builds)
# make dist         the files of a release in target/dist: package, archive, CLI alone, wheel and checksums (ARCH too)
# make demo         three machines in network namespaces, an app, a machine failure and the replacement (KEEP=1 keeps them)
#
# make try TEST=NAME  the quickest way to try an edit: the lab tests with NAME in their name, with an unoptimised brain
# make check        format, clippy, unit tests and the simulator's first seeds
# make test         build and run all tests that a change must pass (WITH=lint runs the static checks beside them, as CI does)
# make lint         the static checks that a change must pass
# make verify       the release check, in parts; a second run resumes (PARTS="NAME...", AGAIN=1, STATUS=1 for only the table)
# make soak         random seeds, faults and fuzzing in turn (MINUTES, PARTS, FIRST_SEED)
#
# make lab          only the lab tests
# make examples     the examples on real peers, except the small ones of make test
# make upgrade      upgrade a cluster from each release under load, one peer at a time (RELEASES names some in compat/releases)
# make package-test the package, the archive and `cargo install` on a clean Debian root, and the arm64 package under emulation
# make macos        type-check the CLI for macOS
# make guest        cgroup v2, AppArmor and NFS, in a virtual machine (GUEST_ACCEL=kvm if available)
# make guest-hosts  firewalld, ufw, dnsmasq and Docker beside a peer, in a virtual machine with Debian
# make guest-debian   the package on Debian 13 with networkd and resolved, in a virtual machine (CHECKS="NAME...")
# make guest-volumes  a mirrored volume at memory limits and across power losses, in a virtual machine (GUEST_MINUTES)
# make fuzz         coverage-guided fuzzing of the parsers, a minute each (FUZZ_SECONDS, FUZZ="TARGET...")
# make faults       30 minutes of random faults on five real peers (RIALTO_SOAK_MINUTES, RIALTO_SOAK_SEED)
# make model        an hour of random commands and reboots, checked against a model (RIALTO_MODEL_SEED and more)
# make incidents    bad releases and second steps on real peers, with each exit code checked (RIALTO_INCIDENTS_SEED and more)
#
# make bench        latency, throughput and idle cost of real peers (BENCH=--quick for a short run)
# make bench-locks  the lock group compared with etcd (BENCH=--quick for a short run)
# make openb        GPU packing on a production trace (OPENB=DIR)
# make yardstick    the failure detector compared with SWIM (YARDSTICK="--machines 100" for a short run)
# make size         traffic and cost with 100, 1,000 and 10,000 simulated peers, and with waiting jobs; takes over 35 minutes, and 9 GiB

# The quotes are for the shell.
TARGET_DIR := "$(or $(CARGO_TARGET_DIR),target)"
TARGET := $(TARGET_DIR)/release
BENCH ?=
OPENB ?= ../shared/traces/openb
YARDSTICK ?=
NATIVE_ARCH = $(shell dpkg --print-architecture 2>/dev/null)
ARCH = $(NATIVE_ARCH)
DEB_DIR = $(TARGET_DIR)/deb

# Builds the named programs with the shipping profile.
release = cargo build --release --workspace $(addprefix --bin ,$(1))
# rialtod is the CLI under the name rialto. The link is a hard one, because tasks may bind-mount it.
link-cli = ln -f $(1)/rialtod $(1)/rialto
verify = python3 -B scripts/checks/verify.py
# The Rust target of ARCH, and the directory of its programs.
triple = $(shell scripts/cross $(ARCH) target)
programs = $(if $(filter $(NATIVE_ARCH),$(ARCH)),$(TARGET),$(TARGET_DIR)/$(triple)/release)
cargo-for-arch = $(if $(filter $(NATIVE_ARCH),$(ARCH)),cargo,scripts/cross $(ARCH) cargo)
setup-arch = $(if $(filter $(NATIVE_ARCH),$(ARCH)),setup-build,setup-cross)

.PHONY: build install demo check test lab examples upgrade guest fuzz faults model soak bench bench-locks openb yardstick size
.PHONY: deb dist guest-debian guest-hosts guest-volumes macos package-test foreign-package-test verify setup setup-build setup-cross
.PHONY: incidents lint try setup-demo clean

build: setup-build
	cargo build --release -p rialto-node
	$(call link-cli,$(TARGET))

# This target builds nothing, because root may have no Rust toolchain.
install: units = $(DESTDIR)/usr/local/lib/systemd/system
install:
	@test -x $(TARGET)/rialtod || { echo rialtod is missing in $(TARGET)"; run make build first" >&2; exit 1; }
	install -D -m 755 $(TARGET)/rialtod $(DESTDIR)/usr/local/bin/rialtod
	$(call link-cli,$(DESTDIR)/usr/local/bin)
	install -D -m 644 -t $(units) packaging/rialtod.service packaging/rialtod-tasks.service packaging/rialtod-shutdown.service
	install -D -m 644 -t $(units)/service.d packaging/50-rialto.conf
	install -D -m 644 -t $(units)/mount.d packaging/50-rialto.conf
	install -D -m 644 packaging/50-rialto-exempt.conf $(units)/rialtod-shutdown.service.d/50-rialto.conf

deb: $(setup-arch)
	$(cargo-for-arch) build --locked --release -p rialto-node
	$(call link-cli,$(programs))
	scripts/third-party-licenses $(triple) >$(programs)/third-party-licenses
	scripts/build-deb --arch $(ARCH) --licenses $(programs)/third-party-licenses $(programs) $(DEB_DIR)

# rialto-node depends on rialto-cli, so this compiles the same crates as `make build`. Cargo writes the CLI alone to the
# name of the link, so it is kept as rialto-cli.
dist: $(setup-arch)
	@scripts/setup dist
	$(cargo-for-arch) build --locked --release -p rialto-node -p rialto-cli
	ln -f $(programs)/rialto $(programs)/rialto-cli
	$(call link-cli,$(programs))
	scripts/third-party-licenses $(triple) >$(programs)/third-party-licenses
	scripts/build-dist --arch $(ARCH) --licenses $(programs)/third-party-licenses $(programs) $(TARGET_DIR)/dist

demo: setup-demo
	cargo build --profile demo --no-default-features -p rialto-node -p rialto-chaos --bin rialtod --bin demo
	$(call link-cli,$(TARGET_DIR)/demo)
	$(TARGET_DIR)/demo/demo $(if $(KEEP),--keep)

try: setup
	@test -n '$(TEST)' || { echo 'name the lab tests, as in: make try TEST=lab_run::' >&2; exit 2; }
	scripts/nextest quick --test lab '$(TEST)'

check: setup
	scripts/test format shell clippy fast-unit seeds

# Incremental state and several codegen units speed up a rebuild. They slow down a build from nothing, and take about 10 GB.
test lint: export CARGO_INCREMENTAL = 0
test lint: export CARGO_PROFILE_DEV_CODEGEN_UNITS = 1

test: setup
	scripts/test test $(WITH)

lint: setup
	scripts/test lint

lab: setup
	scripts/test lab

verify:
	@$(verify) $(if $(filter-out 0,$(AGAIN)),--again) $(if $(filter-out 0,$(STATUS)),--status) $(PARTS)

soak:
	@python3 -B scripts/checks/soak.py $(addprefix --minutes=,$(MINUTES)) $(addprefix --seed=,$(FIRST_SEED)) $(PARTS)

examples:
	@$(verify) --again examples

upgrade:
	@$(verify) --again $(or $(addprefix upgrade-,$(RELEASES)),upgrade)

package-test:
	@$(verify) --again package

foreign-package-test: build
	rm -rf $(TARGET_DIR)/package/foreign
	$(MAKE) deb ARCH=$(filter-out $(NATIVE_ARCH),amd64 arm64) DEB_DIR='$(TARGET_DIR)/package/foreign'
	chaos/package/emulated $(TARGET_DIR)/package/foreign/*.deb $(TARGET)

guest: setup build
	chaos/guest/run

guest-hosts: setup build
	chaos/guest/hosts

guest-debian: setup build
	chaos/guest/debian $(CHECKS)

guest-volumes: setup build
	chaos/guest/volumes

macos:
	scripts/check-macos

fuzz:
	@scripts/setup fuzz
	scripts/fuzz $(FUZZ)

faults: setup
	cargo test --workspace --test lab -- --ignored --nocapture lab_soak::

model: setup
	cargo test --workspace --test lab -- --ignored --nocapture lab_model::

incidents: setup
	cargo test --workspace --test lab -- --ignored --nocapture lab_incidents::

# It measures the programs of `make build`. Another selection of crates would change their features.
bench: build
	@scripts/setup bench
	$(call release,bench)
	$(TARGET)/bench $(BENCH)
	cargo test --release --workspace --test peer -- --ignored --nocapture

bench-locks: setup
	$(call release,rialtod bench-locks)
	$(call link-cli,$(TARGET))
	$(TARGET)/bench-locks $(BENCH)

openb: setup
	$(call release,openb)
	for list in default multigpu50 gpuspec33; do for bids in 8 16; do \
	  $(TARGET)/openb --nodes $(OPENB)/openb_node_list_gpu_node.csv --tasks $(OPENB)/openb_pod_list_$$list.csv \
	    --bids $$bids --lag 0,100,1000 --seeds 10 || exit 1; \
	done; done

yardstick: setup
	$(call release,yardstick)
	$(TARGET)/yardstick $(YARDSTICK)

size: setup
	$(call release,size)
	for seed in 1 2 3; do $(TARGET)/size --peers 200 --tasks 1000 --split 600 --seed $$seed || exit 1; done
	$(TARGET)/size --peers 200 --tasks 0 --waiting 10000 --settle 60 --idle 60 --kinds
	$(TARGET)/size --peers 100 --tasks 1000 --settle 60 --idle 30 --load 10 --kinds
	$(TARGET)/size --peers 1000 --tasks 10000 --settle 60 --idle 30 --load 10 --kinds
	$(TARGET)/size --peers 10000 --tasks 50000 --settle 20 --idle 30 --load 10 --kinds

setup:
	@scripts/setup

setup-build:
	@scripts/setup build

setup-cross:
	@scripts/setup cross $(ARCH)

setup-demo:
	@scripts/setup demo

clean:
	cargo clean

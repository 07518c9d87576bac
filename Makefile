# make demo    three machines in network namespaces, an app in containers, a death, a replacement (KEEP=1: they stay)
# make test    everything that must hold: format, clippy, unit and property tests, simulator, lab
# make bench   medians and their spread, beside what is promised (BENCH=--quick for a glance)
# make bench-locks  locks beside etcd's: puts, lock + unlock, many clients, a leader's death (BENCH=--quick for a glance)
# make openb   how well GPUs are packed on a production trace (OPENB=DIR; default ../shared/traces/openb)
# make yardstick  membership beside SWIM, in one virtual network (YARDSTICK=--machines 100 for a glance)
# make size    what a peer sends and costs among 100, 1,000 and 10,000, and how soon a split of 200 heals: twenty minutes,
#              and 9 GiB
# make soak    ten thousand seeds of the simulator (SEEDS=1..10000 PEERS=20), a year of schedules, a million damaged app files,
#              the guest, Spark
# make lab     the lab alone
# make guest   limits under cgroup v2, in a virtual machine (GUEST_ACCEL=kvm where there is one)
# make build   rialtod and rialto, in target/release
# make install what was built, and a unit for systemd, into /usr/local: make build && sudo make install

TARGET := $(or $(CARGO_TARGET_DIR),target)/release
BENCH ?=
OPENB ?= ../shared/traces/openb
YARDSTICK ?=
SEEDS ?= 1..10000
PEERS ?= 20

.PHONY: build demo test lab guest bench bench-locks openb yardstick size soak setup setup-demo install clean

build:
	scripts/setup build
	cargo build --release --workspace

demo: setup-demo build
	$(TARGET)/demo $(if $(KEEP),--keep)

test: setup
	scripts/test

lab: setup
	scripts/test lab

guest: setup build
	chaos/guest/run

bench: setup build
	$(TARGET)/bench $(BENCH)
	cargo test --release --workspace --test peer -- --ignored --nocapture

bench-locks: setup build
	$(TARGET)/bench-locks $(BENCH)

openb: build
	for list in default multigpu50; do for bids in 8 16; do \
	  $(TARGET)/openb --nodes $(OPENB)/openb_node_list_gpu_node.csv --tasks $(OPENB)/openb_pod_list_$$list.csv \
	    --bids $$bids --lag 0,100,1000 --seeds 10 || exit 1; \
	done; done

yardstick: build
	$(TARGET)/yardstick $(YARDSTICK)

size: build
	for seed in 1 2 3; do $(TARGET)/size --peers 200 --tasks 1000 --split 600 --seed $$seed || exit 1; done
	$(TARGET)/size --peers 100 --tasks 1000 --settle 60 --idle 30 --load 10 --kinds
	$(TARGET)/size --peers 1000 --tasks 10000 --settle 60 --idle 30 --load 10 --kinds
	$(TARGET)/size --peers 10000 --tasks 50000 --settle 20 --idle 30 --load 10 --kinds

soak: setup build
	chaos/guest/run
	cargo test --release --workspace --test lab -- --ignored --nocapture lab_
	RIALTO_MUTATIONS=1000000 cargo test --release --workspace --test compose -- mutations --nocapture
	$(TARGET)/yardstick --machines 1000 --hour --only hour --ours
	$(TARGET)/sim --seeds $(SEEDS) --peers $(PEERS)
	$(TARGET)/locks-sim --seeds $(SEEDS)
	cargo test --release --workspace --test stories -- --ignored --nocapture
	cargo test --release --workspace --test lab -- --ignored histories --nocapture

setup:
	@scripts/setup

setup-demo:
	@scripts/setup demo

# Builds nothing: root may have no Rust.
install:
	@test -x $(TARGET)/rialtod && test -x $(TARGET)/rialto || \
	  { echo "there are no programs in $(TARGET): make build first" >&2; exit 1; }
	install -D -m 755 $(TARGET)/rialtod $(DESTDIR)/usr/local/bin/rialtod
	install -D -m 755 $(TARGET)/rialto $(DESTDIR)/usr/local/bin/rialto
	install -D -m 644 packaging/rialtod.service $(DESTDIR)/usr/local/lib/systemd/system/rialtod.service

clean:
	cargo clean

"""The parts of `make verify` and `make soak`. Every ignored test belongs to one of them."""

import os
from dataclasses import replace

from runner import ROOT, Part

NEXTEST = "scripts/nextest run --profile long"
RELEASES = sorted(path.name for path in (ROOT / "compat/releases").iterdir())
CORES = os.cpu_count() or 1
# From this release on, cargo-semver-checks compares each one. None replaces another, because they pin different items.
SEMVER_RELEASES = "293ea295 bb2a02a6"


def tests(name: str, filterset: str, variables: str) -> Part:
    """A part that repeats tests of `make test` at a larger size."""
    return Part(name, f"{variables} {NEXTEST} -E '{filterset}'")


def ignored(name: str, filterset: str, variables: str = "", jobs: int = 1) -> Part:
    """A part that runs the ignored tests in a filterset, `jobs` at a time."""
    command = f"{variables} {NEXTEST} --run-ignored only -j {jobs} -E '{filterset}'"
    return Part(name, command.lstrip(), ignored=filterset)


def shipped(name: str, command: str) -> Part:
    """A part that tests the programs of `make build`."""
    return Part(name, command, needs=("setup", "release"))


def labs(modules: str) -> str:
    return f"test(/^lab_({'|'.join(modules.split())})::/)"


def stories(modules: str) -> str:
    return f"test(/^story::({'|'.join(modules.split())})::/)"


def examples(modules: str) -> str:
    return labs(" ".join(f"examples_{module}" for module in modules.split()))


def upgrade_from(release: str) -> list[Part]:
    build = Part(f"build-{release}", f"scripts/build-release {release} dev", needs=("setup",))
    upgrade = ignored(f"upgrade-{release}", "binary(upgrade)", f"RIALTO_RELEASE_BIN=$({build.command})")
    return [build, replace(upgrade, needs=("build", build.name))]


SWEEPS = "test(/_many_seeds$/)"
YEAR = "test(every_instant_of_a_year)"
KILLS = "test(databases_survive_a_hundred_kills)"
PRESSURE = labs("mirrors::pressure")
FULL = "RIALTO_FULL_TESTS=1"

SETUP = Part("setup", "scripts/setup examples; scripts/setup soak", needs=())
BUILD = Part("build", "cargo build --workspace --bins --tests", needs=("setup",))


def seeded(first: int) -> list[Part]:
    """The tests that take seeds, starting at `first`."""

    def seeds(count: int) -> str:
        return f"{first}..{first + count - 1}"

    return [
        Part("seeds-cluster", f'"$target"/debug/sim --seeds {seeds(200)} --peers 3..10'),
        Part("seeds-large-cluster", f'"$target"/debug/sim --seeds {seeds(20)} --peers 20'),
        Part("seeds-locks", f'"$target"/debug/locks-sim --seeds {seeds(200)}'),
        ignored("seeds-stories", f"binary(stories) & {SWEEPS}", f"SEEDS={seeds(100)}", CORES),
        ignored("seeds-mirrors", "binary(mirror_sim)", f"RIALTO_VOLUME_SEEDS={seeds(2000)}"),
        ignored("seeds-paths", "binary(paths_sim)", f"SEEDS={seeds(2000)}"),
        tests("seeds-compose", "binary(compose_oracle) & test(generated)", f"RIALTO_COMPOSE_SEEDS={seeds(5000)}"),
        tests("seeds-app-files", "binary(compose) & test(mutations)", f"RIALTO_MUTATIONS=1000000 RIALTO_SEED={first}"),
    ]


def soak(first: int) -> list[Part]:
    """One round of `make soak`."""
    return [
        *seeded(first),
        ignored("faults", labs("soak"), f"RIALTO_SOAK_SEED={first}"),
        ignored("model", labs("model"), f"RIALTO_MODEL_SEED={first} RIALTO_MODEL_MINUTES=30"),
        Part("fuzz", f"make fuzz FUZZ_SECONDS={min(300, 100 * CORES)}"),
        tests("bit-flips", "binary(lab) & test(flipped_bits)", f"RIALTO_FLIPS=200 RIALTO_FLIPS_SEED={first}"),
        ignored("lock-histories", labs("histories")),
        ignored("mirror-kills", KILLS),
        ignored("mirror-pressure", PRESSURE),
    ]


VERIFY = [
    SETUP,
    BUILD,
    *(part for release in RELEASES for part in upgrade_from(release)),
    ignored("compat-year", "binary(compat) & test(opens_a_year)"),
    ignored("lab-cluster", labs("backup clients failover quotas registry_faults replacements upgrade")),
    ignored("lab-confined", labs("confined_runs")),
    ignored("lab-network", labs("doctor fallback floating routes sites"), jobs=2),
    ignored("lab-backups", labs("manual recovery snapshots volume_backups")),
    ignored("lab-survival", labs("survival")),
    ignored("lab-mirrors", f"{labs('mirrors')} - {KILLS} - {PRESSURE}"),
    ignored("lab-forecast", labs("forecast")),
    ignored("lab-incidents", labs("incidents")),
    ignored("lab-builds", labs("builds source_parity")),
    ignored("examples-web", f"{labs('examples programs')} | {examples('guestbook monitoring patroni traefik')}"),
    ignored("examples-wordpress", examples("wordpress")),
    ignored("examples-stores", examples("cassandra kafka zookeeper")),
    ignored("examples-guests", examples("docker kubernetes")),
    ignored("examples-spark", examples("shared_cluster spark spark_plugin")),
    ignored("examples-batch", examples("hadoop mpi python storm torchrun")),
    Part("examples-pool-ec2", '"$target"/python/ec2/bin/python -B -m pytest examples/pool-ec2', needs=("setup",)),
    ignored(
        "stories",
        f"{stories('confined fair_share foresee history schedules standing_forecast start_rate')} - {SWEEPS} - {YEAR}",
        jobs=CORES,
    ),
    ignored("calendar-cluster", YEAR, jobs=CORES),
    ignored("calendar-pipeline", "test(each_night_of_a_month)"),
    ignored("calendar-steward", "test(a_year_of_minutes)"),
    # `make bench` takes its figures from these. Here they only have to work.
    ignored("measurements", "binary(peer) & (test(::speed::) | test(api::dashboard::))"),
    tests("full-stories", "binary(stories)", FULL),
    tests("full-unit", "not (binary(stories) | binary(lab))", f"{FULL} ETCD_SEEDS=100"),
    tests("full-lab", "binary(lab)", FULL),
    *seeded(1),
    Part("semver", f"PATH=$(scripts/install-semver-checks):$PATH; python3 -B compat/api/semver.py {SEMVER_RELEASES}"),
    Part("macos", "scripts/check-macos", needs=()),
    Part("demo", "make demo", needs=()),
    Part("release", "make build", needs=()),
    shipped("instructions", 'unshare --net python3 -B scripts/checks/instructions.py "$target"/release'),
    shipped("package-lifecycle", 'chaos/package/lifecycle "$target"/release'),
    shipped("package-machine-add", 'chaos/package/machine-add "$target"/release'),
    shipped("package-archive", 'chaos/package/archive "$target"/release'),
    shipped("package-machine-add-archive", 'chaos/package/machine-add-archive "$target"/release'),
    shipped("package-dist", 'make dist && chaos/package/dist "$target"/dist'),
    shipped("package-upgrade", 'chaos/package/upgrade "$target"/release'),
    shipped("package-foreign", "make foreign-package-test"),
    Part("package-cargo-install", "chaos/package/cargo-install", needs=("setup",)),
    shipped("examples-shared-files", "chaos/guest/shared-files"),
    shipped("guest-limits", "chaos/guest/run"),
    shipped("guest-hosts", "chaos/guest/hosts"),
    shipped("guest-debian", "chaos/guest/debian"),
    shipped("guest-volume-faults", "chaos/guest/volumes faults"),
    # An emulated minute can take several real ones. `make guest-volumes` runs for 30.
    shipped("guest-volume-pressure", "GUEST_MINUTES=5 chaos/guest/volumes pressure"),
    Part("yardstick", "make yardstick YARDSTICK='--machines 1000 --hour --only hour --ours'", needs=()),
]


def select(parts: list[Part], names: list[str]) -> list[Part]:
    """The parts with these names, or all. A name such as `lab` also selects `lab-mirrors`."""

    def named(name: str) -> list[Part]:
        exact = [part for part in parts if part.name == name]
        found = exact or [part for part in parts if part.name.startswith(f"{name}-")]
        if not found:
            raise SystemExit(f"unknown part {name}; the parts are {', '.join(part.name for part in parts)}")
        return found

    return list(dict.fromkeys(part for name in names for part in named(name))) or parts

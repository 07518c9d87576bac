//! Tells whether a program flushes a write before it confirms it. A failover keeps only the writes that were flushed.
//!
//! A database is known by its image together with its data directory. The same image also runs jobs that write
//! ordinary files, such as dumps.

use std::path::Path;

use crate::model::ServiceSpec;

/// How a service treats its writes to one volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Flushing {
    /// It is a database that flushes each commit.
    Always,
    /// It may leave a write to the kernel, which `sync: always` cures.
    Unknown,
    /// It confirms writes that are still in its own memory, where `sync` does not reach them. This has the cure.
    Late(&'static str),
}

struct Database {
    /// Its images have one of these in their names.
    names: &'static [&'static str],
    directories: &'static [&'static str],
    flushing: fn(&Arguments) -> Flushing,
}

const DATABASES: [Database; 4] = [
    Database {
        names: &["postgres", "postgis", "pgvector", "timescaledb"],
        directories: &["/var/lib/postgresql", "/var/lib/postgresql/data", "/bitnami/postgresql"],
        flushing: postgresql,
    },
    Database {
        names: &["mysql", "mariadb", "percona"],
        directories: &["/var/lib/mysql", "/bitnami/mysql", "/bitnami/mariadb"],
        flushing: mysql,
    },
    Database {
        names: &["redis", "valkey"],
        directories: &["/data", "/bitnami/redis/data", "/bitnami/valkey/data"],
        flushing: redis,
    },
    Database { names: &["mongo"], directories: &["/data/db", "/bitnami/mongodb"], flushing: mongodb },
];

/// How a service treats its writes to the volume that it mounts at `path`.
pub(super) fn flushing(service: &ServiceSpec, path: &str) -> Flushing {
    let name = service.image.rsplit('/').next().unwrap_or_default();
    let name = name.split([':', '@']).next().unwrap_or_default();
    let Some(database) = DATABASES.iter().find(|database| database.names.iter().any(|part| name.contains(part))) else {
        return Flushing::Unknown;
    };

    let is_usual = database.directories.iter().any(|directory| Path::new(directory) == Path::new(path));
    let is_stated = service.environment.get("PGDATA").is_some_and(|directory| Path::new(directory).starts_with(path));
    if is_usual || is_stated { (database.flushing)(&Arguments::of(service)) } else { Flushing::Unknown }
}

fn postgresql(arguments: &Arguments) -> Flushing {
    let is_off = |key| matches!(arguments.value(key), Some("off" | "false" | "no" | "0"));
    if is_off("fsync") || is_off("synchronous_commit") {
        return Flushing::Late("leave `fsync` and `synchronous_commit` on");
    }
    Flushing::Always
}

fn mysql(arguments: &Arguments) -> Flushing {
    match arguments.value("innodb_flush_log_at_trx_commit") {
        Some("0" | "2") => Flushing::Late("leave `innodb_flush_log_at_trx_commit` at 1"),
        _ => Flushing::Always,
    }
}

fn redis(arguments: &Arguments) -> Flushing {
    if arguments.value("appendonly") == Some("yes") && arguments.value("appendfsync") == Some("always") {
        return Flushing::Always;
    }
    // Redis starts empty if it gets the option before it has written that file.
    Flushing::Late(
        "run `redis-cli config set appendonly yes`, and then add `--appendonly yes --appendfsync always` to its command",
    )
}

fn mongodb(_: &Arguments) -> Flushing {
    Flushing::Late("let its clients connect with `journal=true`, which no check can see")
}

/// The words of a command line, in one spelling. A word may have been part of a shell's script.
struct Arguments(Vec<String>);

impl Arguments {
    fn of(service: &ServiceSpec) -> Self {
        let line = service.container.entrypoint.iter().flatten().chain(&service.command);
        let words = line.flat_map(|text| text.split(|c: char| c.is_whitespace() || "=\"';".contains(c)));
        let words = words.map(|word| word.trim_start_matches('-').replace('-', "_").to_lowercase());
        Self(words.filter(|word| !word.is_empty()).collect())
    }

    /// The word after the last mention of an option.
    fn value(&self, option: &str) -> Option<&str> {
        let at = self.0.iter().rposition(|word| word == option)?;
        self.0.get(at + 1).map(String::as_str)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_database_is_trusted_only_with_its_own_directory_and_safe_settings() {
        let postgres = "/var/lib/postgresql/data";
        for (image, path, command, expected) in [
            ("postgres:17", postgres, "", "always"),
            ("registry.test:5000/library/postgres@sha256:00", "/var/lib/postgresql/", "", "always"),
            ("postgres", "/dumps", "", "unknown"),
            ("postgres/shop:mysql", postgres, "", "unknown"),
            ("postgres", postgres, "postgres -c synchronous_commit=off", "late"),
            ("postgres", postgres, "postgres --fsync=off --fsync=on", "always"),
            ("mariadb", "/var/lib/mysql", "", "always"),
            ("mysql", "/var/lib/mysql", "--innodb-flush-log-at-trx-commit=2", "late"),
            ("redis", "/data", "", "late"),
            ("redis", "/data", "redis-server --appendonly yes", "late"),
            ("valkey/valkey", "/data", "valkey-server --appendonly 'yes' --appendfsync always", "always"),
            ("mongo", "/data/db", "", "late"),
            ("shop", "/data", "", "unknown"),
        ] {
            let service = ServiceSpec { image: image.into(), command: vec![command.into()], ..ServiceSpec::default() };
            let found = match flushing(&service, path) {
                Flushing::Always => "always",
                Flushing::Unknown => "unknown",
                Flushing::Late(_) => "late",
            };
            assert_eq!(found, expected, "{image} {path} {command}");
        }
    }
}

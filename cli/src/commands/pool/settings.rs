//! Applies the flags of `rialto pool create` and `rialto pool update` to a definition.

use std::io::Read;
use std::path::Path;

use rialto_protocol::model::machine_pool::PoolSpec;
use rialto_protocol::model::resources::{CPU_MILLIS, DISK_BYTES, GPUS, MEMORY_BYTES};
use rialto_protocol::model::volume::{Content, FileMount, Named};
use rialto_protocol::model::{Restart, ServiceSpec};

use crate::args::{PoolSettings, Variable};
use crate::commands::run::spec::with_mounts;
use crate::exit::{Exit, Failure};

/// The maximum size of a file in `--config`. The peer limits the whole definition.
const CONFIG_BYTES_MAX: u64 = 24 << 10;

/// `namespace` is the one that the user selected. It applies only to a new provider.
pub fn apply(mut spec: PoolSpec, flags: PoolSettings, namespace: Option<&str>) -> Result<PoolSpec, Failure> {
    if let Some(image) = &flags.image {
        spec.provider.service = provider(image, &flags)?;
        spec.provider.namespace = namespace.map_or(spec.provider.namespace, Into::into);
    }
    (spec.name, spec.min, spec.max) = (flags.name, flags.min.unwrap_or(spec.min), flags.max.unwrap_or(spec.max));
    let usual = [(CPU_MILLIS, flags.cpus), (MEMORY_BYTES, flags.memory), (DISK_BYTES, flags.disk), (GPUS, flags.gpus)];
    let usual = usual.into_iter().filter_map(|(name, amount)| Some((name.to_string(), amount?)));
    let shape = &mut spec.shape;
    shape.resources.0.extend(usual.chain(flags.resource));
    shape.resources.0.retain(|_, amount| *amount > 0);
    shape.labels.extend(flags.label);
    shape.labels.retain(|_, value| !value.is_empty());
    if !flags.allow.is_empty() {
        shape.allows = flags.allow.into_iter().filter(|entry| !entry.is_empty()).collect();
    }
    for (ms, given) in [
        (&mut spec.idle_ms, flags.idle),
        (&mut spec.join_timeout_ms, flags.join_timeout),
        (&mut spec.provider.timeout_ms, flags.provider_timeout),
    ] {
        *ms = given.map_or(*ms, |time| u64::try_from(time.as_millis()).unwrap_or(u64::MAX));
    }
    spec.paused = flags.pause || spec.paused && !flags.resume;
    Ok(spec)
}

fn provider(image: &str, flags: &PoolSettings) -> Result<ServiceSpec, Failure> {
    if flags.volume.iter().any(|mount| !mount.starts_with('/') || !mount.contains(':')) {
        let failure = Failure::usage("--volume: a provider can mount only absolute paths of its machine");
        return Err(failure.hint("put other files into its image, or pass them with --config"));
    }
    let mut container = with_mounts(&flags.volume)?;
    let file = |path, content, mode| FileMount { path, content, uid: 0, gid: 0, mode };
    for name in &flags.secret {
        let content = Content::Sealed(Named::Shared { name: name.clone(), external: true });
        container.mounts.files.push(file(format!("/run/secrets/{name}"), content, 0o444));
    }
    for path in &flags.config {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        container.mounts.files.push(file(format!("/{name}"), Content::Text(config(path)?), 0o555));
    }
    let with_value =
        |Variable { name, value }: &Variable| Some((name.clone(), value.clone().or_else(|| std::env::var(name).ok())?));
    Ok(ServiceSpec {
        image: image.into(),
        command: flags.command.clone(),
        environment: flags.env.iter().filter_map(with_value).collect(),
        replicas: 1,
        restart: Restart::No,
        constraints: flags.constraint.clone(),
        network_mode: flags.network.unwrap_or_default(),
        container,
        ..ServiceSpec::default()
    })
}

fn config(path: &Path) -> Result<String, Failure> {
    let failure = |exit, why: String| Failure::new(exit, format!("--config {}: {why}", path.display()));
    let mut text = String::new();
    match std::fs::File::open(path).and_then(|file| file.take(CONFIG_BYTES_MAX + 1).read_to_string(&mut text)) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            Err(failure(Exit::NotFound, "no such file".into()))
        }
        Err(error) => Err(failure(Exit::Failed, error.to_string())),
        Ok(length) if length as u64 > CONFIG_BYTES_MAX => {
            Err(failure(Exit::Refused, format!("the file is larger than {} KiB", CONFIG_BYTES_MAX >> 10)))
        }
        Ok(_) => Ok(text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::{CliCommand, Pool, parse_words};

    fn applied(spec: PoolSpec, line: &str) -> Result<PoolSpec, String> {
        let words: Vec<_> = ["rialto", "pool"].into_iter().chain(line.split_whitespace()).map(Into::into).collect();
        let args = parse_words("1", &words).map_err(|error| error.to_string())?;
        let CliCommand::Pool(command) = args.subcommand else { panic!("{line}") };
        let (Pool::Create(flags) | Pool::Update(flags)) = *command else { panic!("{line}") };
        apply(spec, flags, args.namespace.as_deref()).map_err(|failure| failure.message)
    }

    #[test]
    fn an_update_keeps_what_it_omits() {
        let line = "create a --namespace cloud --max 5 --cpus 2 --memory 1g --label x=1 --secret key host sh -c true";
        let created = applied(PoolSpec::default(), line).unwrap();
        assert_eq!((created.fault(), created.provider.namespace.as_str()), (None, "cloud"));
        assert_eq!(created.provider.service.command, ["sh", "-c", "true"]);
        assert_eq!(applied(created.clone(), "update a"), Ok(created.clone()));

        let paused = applied(created.clone(), "update a --pause --min 1 --label x= --idle 5s").unwrap();
        assert_eq!((paused.paused, paused.min, paused.max, paused.idle_ms), (true, 1, 5, 5_000));
        assert!(paused.shape.labels.is_empty() && paused.provider == created.provider);
        let replaced = applied(paused, "update a --resume other").unwrap();
        assert!(!replaced.paused && replaced.provider.service.container.mounts.files.is_empty());
    }

    #[test]
    fn incomplete_flags_are_refused() {
        for (line, reason) in [
            ("create a --cpus 1 --memory 1g host", "--max"),
            ("create a --max 1 --cpus 1 --memory 1g", "IMAGE"),
            ("update a --secret key", "IMAGE"),
            ("update a -v ./here:/there host", "absolute paths"),
            ("update a --config /nonexistent host", "no such file"),
        ] {
            assert!(applied(PoolSpec::default(), line).is_err_and(|error| error.contains(reason)), "{line}");
        }
    }
}

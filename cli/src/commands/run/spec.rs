//! Builds the app of a run from the command line.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use rialto_protocol::compose::{self, FILE_BYTES_MAX, NoInputs, Options, Source};
use rialto_protocol::model::resources::{CPU_MILLIS, GPUS, MEMORY_BYTES};
use rialto_protocol::model::{AppSpec, Container, OnLost, Resources, Restart, ServiceSpec};
use serde_json::json;

use super::SERVICE;
use crate::args::{self, Gpus, Run, Variable};
use crate::exit::{Exit, Failure};
use crate::output::report;

pub fn spec(run: Run) -> Result<AppSpec, Failure> {
    let options = run.container;
    let mut limits = Resources::default();
    for (name, amount) in [(CPU_MILLIS, run.cpus), (MEMORY_BYTES, run.memory)] {
        if let Some(amount) = amount {
            limits.set(name, amount);
        }
    }
    let mut reservations = limits.clone();
    let mut container = Container {
        entrypoint: options.entrypoint.map(|program| if program.is_empty() { Vec::new() } else { vec![program] }),
        working_dir: options.workdir,
        user: options.user,
        tty: options.tty,
        stdin_open: options.interactive,
        stdin_once: options.interactive && !run.detach,
        ..with_mounts(&options.volume)?
    };
    match options.gpus {
        Some(Gpus::Count(count)) => reservations.set(GPUS, count),
        Some(Gpus::Selected(selection)) => container.gpus = Some(selection),
        None => {}
    }
    let mut variables = Vec::from_iter(options.tty.then(|| Variable { name: "TERM".into(), value: None }));
    for path in &options.env_file {
        variables.extend(env_file(path)?);
    }
    let environment = variables.into_iter().chain(run.env).filter_map(|Variable { name, value }| {
        let value = value.or_else(|| std::env::var(&name).ok())?;
        Some((name, value))
    });
    let service = ServiceSpec {
        image: run.image,
        command: run.command,
        environment: environment.collect(),
        replicas: 1,
        restart: Restart::No,
        ports: run.publish,
        network_mode: run.network.unwrap_or_default(),
        reservations,
        limits,
        constraints: options.constraint,
        container,
        on_lost: OnLost::Retry(run.retries),
        api: run.api_role,
        ..ServiceSpec::default()
    };
    Ok(AppSpec { services: BTreeMap::from([(SERVICE.into(), service)]), single_run: true })
}

/// Parses the values of `--volume` as the `volumes` of a service in an app file. As in Docker, a volume's name is not
/// private to the run.
fn with_mounts(mounts: &[String]) -> Result<Container, Failure> {
    if mounts.is_empty() {
        return Ok(Container::default());
    }
    let sources = mounts.iter().filter_map(|mount| Some(mount.split_once(':')?.0));
    let named = sources.filter(|source| !source.starts_with(['/', '.', '~']));
    let volumes: BTreeMap<&str, _> = named.map(|name| (name, json!({ "name": name }))).collect();
    let file = json!({"services": {SERVICE: {"image": "host", "volumes": mounts}}, "volumes": volumes});
    let source = Source { name: "--volume".into(), text: file.to_string().replace('$', "$$") };
    match compose::load_files(vec![source], &Options::default(), &NoInputs) {
        Ok(mut file) => {
            file.warnings.iter().for_each(|warning| report(format!("warning: --volume: {}", warning.message)));
            Ok(file.spec.services.remove(SERVICE).unwrap_or_default().container)
        }
        Err(problems) => {
            let first = problems.first().map_or("invalid value", |problem| problem.message.as_str());
            Err(Failure::usage(format!("--volume: {first}")))
        }
    }
}

fn env_file(path: &Path) -> Result<Vec<Variable>, Failure> {
    let failure = |exit, why: String| Failure::new(exit, format!("--env-file {}: {why}", path.display()));
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|file| file.take(FILE_BYTES_MAX as u64 + 1).read_to_end(&mut bytes));
    match read {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Err(failure(Exit::NotFound, "no such file".into())),
        Err(error) => Err(failure(Exit::Failed, error.to_string())),
        Ok(length) if length > FILE_BYTES_MAX => {
            Err(failure(Exit::Refused, format!("the file is larger than {} KiB", FILE_BYTES_MAX >> 10)))
        }
        Ok(_) => variables(&bytes).map_err(|why| failure(Exit::Refused, why)),
    }
}

/// Parses an environment file as `docker run` does. An error never quotes the file, which may hold secrets.
fn variables(bytes: &[u8]) -> Result<Vec<Variable>, String> {
    let text = str::from_utf8(bytes).map_err(|_| "the file is not UTF-8 text")?;
    let lines = text.trim_start_matches('\u{feff}').lines().map(str::trim_start).enumerate();
    let lines = lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#'));
    lines.map(|(index, line)| args::variable(line).map_err(|why| format!("line {}: {why}", index + 1))).collect()
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use rialto_protocol::model::volume::Named;

    use super::*;
    use crate::args::{Args, CliCommand};

    fn service(line: &str) -> Result<ServiceSpec, Failure> {
        let words = ["rialto", "run"].into_iter().chain(line.split_whitespace());
        let CliCommand::Run(run) = Args::try_parse_from(words).unwrap().subcommand else { panic!("{line}") };
        Ok(spec(*run)?.services.remove(SERVICE).unwrap())
    }

    #[test]
    fn docker_options_configure_the_container() {
        let line =
            "-it -u 7:8 -w /srv --entrypoint sh --gpus 2 --constraint node.hostname==m1 -v data:/a$b:ro web -c x";
        let run = service(line).unwrap();
        let container = &run.container;
        assert!(container.tty && container.stdin_open && container.stdin_once);
        assert_eq!((container.user.as_deref(), container.working_dir.as_deref()), (Some("7:8"), Some("/srv")));
        assert_eq!(container.entrypoint, Some(vec!["sh".to_string()]));
        assert_eq!((run.reservations.get(GPUS), run.limits.get(GPUS)), (2, 0));
        assert_eq!(run.constraints[0].to_string(), "node.hostname == m1");
        let volume = &container.mounts.volumes[0];
        assert_eq!((volume.path.as_str(), volume.read_only), ("/a$b", true));
        assert_eq!(volume.name, Some(Named::Shared { name: "data".into(), external: false }));

        assert!(!service("-di web").unwrap().container.stdin_once, "a detached run keeps its input open");
        assert_eq!(service("--entrypoint= web").unwrap().container.entrypoint, Some(Vec::new()));
        assert!(service("web").unwrap().container.is_usual());
        assert!(service("-v data:relative web").unwrap_err().message.starts_with("--volume: "));
    }

    #[test]
    fn an_env_file_is_read_literally() {
        let read = variables("\u{feff}# note\r\n\r\n  A=\"x\" $B \r\nC\nD=e=#f".as_bytes()).unwrap();
        let pairs: Vec<_> = read.iter().map(|variable| (variable.name.as_str(), variable.value.as_deref())).collect();
        assert_eq!(pairs, [("A", Some("\"x\" $B ")), ("C", None), ("D", Some("e=#f"))]);
        assert!(
            variables(b"A=1\nexport B=secret").is_err_and(|why| why.starts_with("line 2") && !why.contains("secret"))
        );
        assert!(variables(b"\xff\xfeA\0").is_err());
    }
}

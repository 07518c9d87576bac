//! Builds the app of a run from the command line.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use rialto_protocol::compose::{self, FILE_BYTES_MAX, NoInputs, Options, Source};
use rialto_protocol::model::options::Tier;
use rialto_protocol::model::resources::{CPU_MILLIS, GPU_SHARE, GPUS, MEMORY_BYTES};
use rialto_protocol::model::{AppSpec, Container, NetworkMode, OnLost, Restart, ServiceSpec};
use serde_json::json;

use super::SERVICE;
use crate::args::{self, Gpus, Run, RunBatch, Variable};
use crate::exit::{Exit, Failure};
use crate::output::report;

/// Applies the flags to the settings from `--service`, or else to the defaults.
pub fn spec(run: Run, base: Option<ServiceSpec>) -> Result<AppSpec, Failure> {
    let options = run.container;
    let mut service = base.unwrap_or_else(|| ServiceSpec { replicas: 1, restart: Restart::No, ..Default::default() });
    service.image = run.image.unwrap_or(service.image);
    // As in Docker, a new entrypoint does not get the old one's arguments.
    if !run.command.is_empty() || options.entrypoint.is_some() {
        service.command = run.command;
    }
    for (name, amount) in [(CPU_MILLIS, run.cpus), (MEMORY_BYTES, run.memory)] {
        if let Some(amount) = amount {
            service.limits.set(name, amount);
            service.reservations.set(name, amount);
        }
    }
    let container = &mut service.container;
    container.mount_over(with_mounts(&options.volume)?);
    let entrypoint = options.entrypoint.map(|program| if program.is_empty() { Vec::new() } else { vec![program] });
    container.entrypoint = entrypoint.or(container.entrypoint.take());
    let project = run.batch.project.is_some().then(|| super::project::PATH.to_string());
    container.working_dir = options.workdir.or(project).or(container.working_dir.take());
    container.user = options.user.or(container.user.take());
    (container.tty, container.stdin_open) = (options.tty, options.interactive);
    container.stdin_once = options.interactive && !run.detach;
    if let Some(tier) = run.tier {
        let mut task = container.options().clone();
        task.tier = tier;
        container.set_options(task);
    }
    // An array is too large to start over because of one machine.
    let on_lost = match run.retries {
        None if run.batch.count.is_some() => OnLost::Replace,
        retries => OnLost::Retry(retries.unwrap_or(0)),
    };
    if run.tier == Some(Tier::Spare) && on_lost == OnLost::Retry(0) {
        let hint = "add --retries 1 if the command is safe to run twice";
        return Err(Failure::usage("a spare task starts again after an eviction, so it needs --retries").hint(hint));
    }
    if let Some(gpus) = options.gpus {
        service.reservations.0.retain(|name, _| name != GPUS && name != GPU_SHARE);
        container.gpus = None;
        match gpus {
            Gpus::Count(count) => service.reservations.set(GPUS, count),
            Gpus::Selected(selection) => container.gpus = Some(selection),
        }
    }
    if let Some(mode) = run.network {
        let network = &mut container.network;
        (network.disabled, network.shared_with) = (false, None);
        network.internal &= mode != NetworkMode::Host;
        service.network_mode = mode;
    }
    let needs_term = options.tty && !service.environment.contains_key("TERM");
    let mut variables = Vec::from_iter(needs_term.then(|| Variable { name: "TERM".into(), value: None }));
    for path in &options.env_file {
        variables.extend(env_file(path)?);
    }
    service.environment.extend(variables.into_iter().chain(run.env).filter_map(|Variable { name, value }| {
        let value = value.or_else(|| std::env::var(&name).ok())?;
        Some((name, value))
    }));
    if !options.constraint.is_empty() {
        service.constraints = options.constraint;
    }
    // `--timeout` promises the default grace period.
    service.stop_grace_ms = service.stop_grace_ms.filter(|_| run.timeout.is_none());
    (service.ports, service.on_lost) = (run.publish, on_lost);
    service.api = run.api_role.or(service.api);
    apply_batch(run.batch, &mut service)?;
    Ok(AppSpec { services: BTreeMap::from([(SERVICE.into(), service)]), single_run: true })
}

/// Applies the flags for batch work, except those that ship a project.
fn apply_batch(flags: RunBatch, service: &mut ServiceSpec) -> Result<(), Failure> {
    service.replicas = flags.count.unwrap_or(1);
    service.batch.parallelism = flags.parallelism.unwrap_or(0);
    service.batch.deadline_ms = flags.deadline.map(|deadline| deadline.as_millis() as u64);
    service.priority = flags.priority.unwrap_or(service.priority);

    let container = &mut service.container;
    container.shm_bytes = flags.shm_size.or(container.shm_bytes);
    if let Some(dir) = flags.output_dir {
        let mut options = container.options().clone();
        options.output_dir = Some(dir);
        container.set_options(options);

        // A project is packed around this path, before the peer has seen it.
        if let Some(message) = container.output_fault() {
            return Err(Failure::usage(format!("--output-dir: {message}")));
        }
    }
    Ok(())
}

/// Parses the values of `--volume` as the `volumes` of a service in an app file. As in Docker, a volume's name is not
/// private to the run.
pub fn with_mounts(mounts: &[String]) -> Result<Container, Failure> {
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
    use rialto_protocol::model::volume::Named;

    use super::*;
    use crate::args::{CliCommand, parse_words};

    fn service(line: &str) -> Result<ServiceSpec, Failure> {
        based_on(None, line)
    }

    fn based_on(base: Option<ServiceSpec>, line: &str) -> Result<ServiceSpec, Failure> {
        let words: Vec<_> = ["rialto", "run"].into_iter().chain(line.split_whitespace()).map(Into::into).collect();
        let CliCommand::Run(run) = parse_words("1", &words).unwrap().subcommand else { panic!("{line}") };
        Ok(spec(*run, base)?.services.remove(SERVICE).unwrap())
    }

    #[test]
    fn flags_override_the_settings_of_a_service() {
        let text = "services:
  web: {image: web, command: [serve], user: '5', working_dir: /srv, environment: {A: a, B: b}, tty: true, mem_limit: 1g,
        volumes: ['data:/data', 'logs:/logs']}
volumes: {data: {}, logs: {}}
";
        let base = compose::parse(text, "compose.yaml").unwrap().spec.one_off("shop", "web", "1", false);
        let with = |flags: &str| based_on(base.clone(), &format!("--service shop.web {flags}")).unwrap();
        let plain = with("");
        assert_eq!((plain.command.join(" ").as_str(), plain.container.user.as_deref()), ("serve", Some("5")));
        assert_eq!((plain.limits.get(MEMORY_BYTES), plain.container.tty), (1 << 30, false));
        assert!(with("--entrypoint sh").command.is_empty());

        let run = with("-u 7 -e B=c --memory 64m -v other:/logs/ migrate");
        assert_eq!((run.image.as_str(), run.command.join(" ").as_str()), ("web", "migrate"));
        assert_eq!((run.container.user.as_deref(), run.container.working_dir.as_deref()), (Some("7"), Some("/srv")));
        assert_eq!((run.environment["A"].as_str(), run.environment["B"].as_str()), ("a", "c"));
        assert_eq!((run.limits.get(MEMORY_BYTES), run.need().get(MEMORY_BYTES)), (64 << 20, 64 << 20));
        let volumes = run.container.mounts.volumes.iter().map(|volume| volume.name.as_ref().unwrap().of("run-1"));
        assert_eq!(volumes.collect::<Vec<_>>(), ["shop/data", "other"]);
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
    fn batch_flags_make_an_array_whose_lost_tasks_run_again() {
        let flags = "--count 40 --parallelism 8 --deadline 2h --priority -5 --shm-size 1g --project . --output-dir out";
        let array = service(&format!("-d {flags} web")).unwrap();
        assert_eq!((array.replicas, array.batch.parallelism, array.batch.deadline_ms), (40, 8, Some(7_200_000)));
        assert_eq!((array.priority, array.container.shm_bytes, array.on_lost), (-5, Some(1 << 30), OnLost::Replace));
        assert_eq!(array.container.output_path("").as_deref(), Some("/project/out"));

        assert_eq!(service("--count 2 --retries 0 web").unwrap().on_lost, OnLost::Retry(0));
        assert_eq!(service("web").unwrap().on_lost, OnLost::Retry(0));
        assert!(service("--output-dir ../out web").is_err());
    }

    #[test]
    fn a_batch_flag_after_the_image_belongs_to_the_command() {
        assert_eq!(service("web --count 3").unwrap().command, ["--count", "3"]);
        assert_eq!(service("--tier ordinary web --project a").unwrap().command, ["--project", "a"]);
    }

    #[test]
    fn a_spare_run_needs_retries() {
        let spare = service("--tier spare --retries 1 web").unwrap();
        assert_eq!(spare.container.options().tier, Tier::Spare);
        assert!(service("--tier spare web").unwrap_err().message.contains("--retries"));
        let app = AppSpec { services: [("web".into(), spare)].into(), single_run: false };
        let one_off = based_on(app.one_off("shop", "web", "1", false), "--service shop.web").unwrap();
        assert_eq!(one_off.container.options().tier, Tier::Ordinary);
        assert_eq!(service("web --tier spare").unwrap().command, ["--tier", "spare"]);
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

//! Measures how a cluster's costs grow when it holds ten times as many objects of one kind.
//!
//! Each kind has its own three peers. All clusters rest at the same time, because a rest takes most of the run. The
//! CPU time of a peer does not include its child processes, such as the proxy and `git`.

use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use rialto_chaos::netns::{GitServer, Lab, Machine};

use crate::history::largest_memory;
use crate::results::{Results, Target, median};

const PEERS: usize = 3;
/// The peers, and a machine for the Git server.
pub const MACHINES: usize = PEERS + 1;
const GROWTH: usize = 10;
/// The time for the work that follows the last change.
const SETTLE: Duration = Duration::from_secs(10);
/// Covers one sweep of the steward and one poll of each source.
const REST: Duration = Duration::from_secs(30);
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
/// The app that `check` looks at. In the kind `history`, it is the one that grows.
const SUBJECT: &str = "subject";

/// The target for a cost whose work grows with the objects, such as a list of them.
const PROPORTIONAL: Target = Target::AtMost(GROWTH as f64);
/// The target for a cost whose work stays the same. It leaves room for noise.
const LEVEL: Target = Target::AtMost(2.0);

/// The objects that grow.
#[derive(Clone, Copy, PartialEq, ValueEnum)]
pub enum Kind {
    Apps,
    Routes,
    Volumes,
    Secrets,
    Namespaces,
    Schedules,
    Sources,
    History,
}

impl Kind {
    fn usual_size(self) -> usize {
        match self {
            Self::Apps | Self::Secrets | Self::History => 100,
            Self::Routes | Self::Volumes | Self::Schedules => 50,
            Self::Namespaces => 20,
            Self::Sources => 10,
        }
    }

    fn noun(self) -> &'static str {
        match self {
            Self::Apps => "apps",
            Self::Routes => "routes",
            Self::Volumes => "volumes",
            Self::Secrets => "secrets",
            Self::Namespaces => "namespaces",
            Self::Schedules => "schedules",
            Self::Sources => "sources",
            Self::History => "revisions",
        }
    }

    /// The command that lists the objects, unless it is `app ls`.
    fn list_command(self) -> Option<[&'static str; 2]> {
        match self {
            Self::Apps => None,
            Self::Routes => Some(["route", "ls"]),
            Self::Volumes => Some(["volume", "ls"]),
            Self::Secrets => Some(["secret", "ls"]),
            Self::Namespaces => Some(["namespace", "ls"]),
            Self::Schedules => Some(["job", "ls"]),
            Self::Sources => Some(["source", "ls"]),
            Self::History => Some(["history", SUBJECT]),
        }
    }

    /// With the null executor, a peer has no proxy, no addresses for services and no `git`.
    fn needs_containers(self) -> bool {
        matches!(self, Self::Routes | Self::Sources)
    }
}

/// One cost of a cluster at one size.
struct Cost {
    what: String,
    unit: &'static str,
    value: f64,
    /// The target for the ratio between both sizes.
    growth: Target,
}

/// Measures each kind at its usual size and at ten times that. Each command runs `samples` times.
pub fn measure(results: &mut Results, lab: impl Fn() -> Result<Lab>, kinds: &[Kind], samples: usize) -> Result<()> {
    let mut clusters = kinds.iter().map(|kind| Cluster::found(lab()?, *kind)).collect::<Result<Vec<_>>>()?;
    let usual = measure_size(&mut clusters, 1, samples)?;
    let grown = measure_size(&mut clusters, GROWTH, samples)?;

    for ((kind, usual), grown) in kinds.iter().zip(usual).zip(grown) {
        let sizes = format!("{} → {} {}", kind.usual_size(), kind.usual_size() * GROWTH, kind.noun());
        for (usual, grown) in usual.iter().zip(grown) {
            let what = format!("{sizes}: {}, {:.2} → {:.2} {}", grown.what, usual.value, grown.value, grown.unit);
            results.add(what, "×", vec![grown.value / usual.value], grown.growth);
        }
    }
    Ok(())
}

/// Grows each cluster to a multiple of its usual size, and returns its costs.
fn measure_size(clusters: &mut [Cluster], factor: usize, samples: usize) -> Result<Vec<Vec<Cost>>> {
    for cluster in clusters.iter_mut() {
        let size = cluster.kind.usual_size() * factor;
        println!("creating {size} {} …", cluster.kind.noun());
        cluster.create(cluster.size..size)?;
        cluster.size = size;
    }

    println!("the clusters rest for {:?} …", SETTLE + REST);
    std::thread::sleep(SETTLE);
    let before = clusters.iter().map(Cluster::cpu_time).collect::<Result<Vec<_>>>()?;
    std::thread::sleep(REST);
    let after = clusters.iter().map(Cluster::cpu_time).collect::<Result<Vec<_>>>()?;

    let mut all = Vec::new();
    for (cluster, (before, after)) in clusters.iter_mut().zip(before.into_iter().zip(after)) {
        let idle = 100.0 * after.saturating_sub(before).div_duration_f64(REST) / PEERS as f64;
        let (memory, _) = largest_memory(&cluster.lab);
        let mut costs = vec![
            Cost { what: "idle CPU of a peer".into(), unit: "% of a core", value: idle, growth: PROPORTIONAL },
            Cost { what: "memory (RSS) of the largest peer".into(), unit: "MB", value: memory, growth: PROPORTIONAL },
        ];
        costs.extend(cluster.command_costs(samples)?);
        costs.extend(cluster.restart_costs()?);
        all.push(costs);
    }
    Ok(all)
}

struct Cluster {
    kind: Kind,
    size: usize,
    /// The repository of all sources.
    git: Option<GitServer>,
    lab: Lab,
}

impl Cluster {
    fn found(mut lab: Lab, kind: Kind) -> Result<Self> {
        lab.set_flags(&["--cpus", "1000", "--memory", "1024g"]);
        if !kind.needs_containers() {
            lab.set_flags(&["--executor", "null"]);
        }
        lab.found_with(PEERS)?;

        let mut cluster = Self { kind, size: 0, git: None, lab };
        cluster.deploy(&[], SUBJECT, &cluster.app_file(""))?;
        if kind == Kind::Sources {
            let git = GitServer::start(&cluster.lab, cluster.lab.machine(PEERS))?;
            git.commit("Add the app", &[("compose.yaml", &cluster.app_file(""))])?;
            git.push()?;
            cluster.set_secret("login", GitServer::LOGIN)?;
            cluster.git = Some(git);
        }
        Ok(cluster)
    }

    /// The machine whose peer gets all commands.
    fn first(&self) -> &Machine {
        self.lab.machine(0)
    }

    /// Creates the objects with these numbers.
    fn create(&self, numbers: Range<usize>) -> Result<()> {
        for number in numbers {
            let name = format!("item-{number}");
            match self.kind {
                Kind::Apps => self.deploy(&[], &name, &self.app_file(""))?,
                Kind::Routes => self.deploy(&[], &name, &self.routed_app_file(&name))?,
                Kind::Volumes => self.deploy(&[], &name, &self.app_file_with_volume())?,
                Kind::Secrets => self.set_secret(&name, &format!("{number:064}"))?,
                Kind::Namespaces => {
                    self.first().done(&["namespace", "create", &name, "--allow", "image=host"])?;
                    self.deploy(&["--namespace", &name], &name, &self.app_file(""))?;
                }
                Kind::Schedules => {
                    // A yearly schedule stays idle during the run.
                    let schedule = format!("x-rialto: {{schedule: {{cron: '{} 3 1 1 *'}}}}", number % 60);
                    self.deploy(&[], &name, &self.app_file(&schedule))?;
                }
                Kind::Sources => {
                    let url = self.git.as_ref().context("the cluster has no Git server")?.url();
                    let interval = format!("{}s", REST.as_secs());
                    let flags = ["--repo", &url, "--secret", "login", "--interval", &interval];
                    self.first().done(&[&["source", "create", &name], &flags[..]].concat())?;
                }
                Kind::History => self.deploy(&[], SUBJECT, &self.app_file(&format!("environment: [NAME={name}]")))?,
            }
        }
        Ok(())
    }

    /// The file of an app with one service, which also has the key in `extra`.
    fn app_file(&self, extra: &str) -> String {
        let replicas = match self.kind {
            Kind::Apps => 3,
            // Hundreds of containers would measure the host, and each revision would wait for a rollout.
            Kind::Routes | Kind::Sources | Kind::History => 0,
            Kind::Volumes | Kind::Secrets | Kind::Namespaces | Kind::Schedules => 1,
        };
        let deploy = format!("{{replicas: {replicas}, resources: {{reservations: {{cpus: '0.01', memory: 8m}}}}}}");
        format!("services:\n  web:\n    image: host\n    command: [forever]\n    deploy: {deploy}\n    {extra}\n")
    }

    fn app_file_with_volume(&self) -> String {
        self.app_file("volumes: ['data:/data']") + "volumes: {data: {}}\n"
    }

    fn routed_app_file(&self, name: &str) -> String {
        self.app_file(&format!("x-rialto: {{routes: [{{host: {name}.test, port: 80}}]}}"))
    }

    fn deploy(&self, flags: &[&str], app: &str, content: &str) -> Result<()> {
        let file = self.write("compose.yaml", content)?;
        self.first().done(&[&["deploy", "--yes", "--detach", "--app", app, "--file", &file], flags].concat())?;
        Ok(())
    }

    fn set_secret(&self, name: &str, value: &str) -> Result<()> {
        self.first().done(&["secret", "set", name, &self.write("secret", value)?])?;
        Ok(())
    }

    /// Writes a file in the lab's directory, and returns its path.
    fn write(&self, name: &str, content: &str) -> Result<String> {
        let path = self.lab.folder().join(name);
        std::fs::write(&path, content)?;
        Ok(path.to_string_lossy().into_owned())
    }

    /// The CPU time of all peers together.
    fn cpu_time(&self) -> Result<Duration> {
        self.lab.machines()[..PEERS].iter().map(peer_cpu_time).sum()
    }

    fn command_costs(&self, samples: usize) -> Result<Vec<Cost>> {
        let mut costs = Vec::new();
        let lists = [&["status"][..], &["ps"], &["app", "ls"]];
        let own_list = self.kind.list_command();
        for command in lists.into_iter().chain(own_list.as_ref().map(|command| &command[..])) {
            let run = |_| Ok(self.first().done(command).map(drop)?);
            costs.extend(self.time(&command.join(" "), PROPORTIONAL, samples, run)?);
        }

        costs.extend(self.time("check APP", LEVEL, samples, |_| {
            // The exit code 1 also stands for a serious finding, which is printed.
            let output = self.first().cli(&["check", SUBJECT])?;
            ensure!(output.code == 0 || (output.code == 1 && !output.stdout.is_empty()), "check: {}", output.stderr);
            Ok(())
        })?);

        costs.extend(self.time("one more deploy", LEVEL, samples, |sample| {
            let name = format!("extra-{}-{sample}", self.size);
            match self.kind {
                Kind::Routes => self.deploy(&[], &name, &self.routed_app_file(&name)),
                Kind::Volumes => self.deploy(&[], &name, &self.app_file_with_volume()),
                Kind::History => self.deploy(&[], SUBJECT, &self.app_file(&format!("environment: [NAME={name}]"))),
                _ => self.deploy(&[], &name, &self.app_file("")),
            }
        })?);
        Ok(costs)
    }

    /// The median duration of a command, and the mean CPU time that it costs all peers. Only the latter has a target,
    /// because the duration depends on the host's other load.
    fn time(&self, what: &str, growth: Target, samples: usize, run: impl Fn(usize) -> Result<()>) -> Result<[Cost; 2]> {
        let before = self.cpu_time()?;
        let mut durations = Vec::new();
        for sample in 0..samples {
            let began = Instant::now();
            run(sample)?;
            durations.push(milliseconds(began.elapsed()));
        }
        let cpu_time = milliseconds(self.cpu_time()?.saturating_sub(before)) / samples as f64;
        Ok(timed(what, median(&durations), cpu_time, growth))
    }

    /// Restarts one peer, and measures it until its API responds.
    fn restart_costs(&mut self) -> Result<[Cost; 2]> {
        let machine = self.lab.machine_mut(PEERS - 1);
        machine.stop(STOP_TIMEOUT)?;
        let duration = milliseconds(machine.start(&[])?);
        let cpu_time = milliseconds(peer_cpu_time(machine)?);
        machine.sees(PEERS as u32, STOP_TIMEOUT)?;
        Ok(timed("restart", duration, cpu_time, PROPORTIONAL))
    }
}

fn timed(what: &str, duration: f64, cpu_time: f64, growth: Target) -> [Cost; 2] {
    [
        Cost { what: what.into(), unit: "ms", value: duration, growth: Target::None },
        Cost { what: what.into(), unit: "ms of CPU time", value: cpu_time, growth },
    ]
}

pub fn peer_cpu_time(machine: &Machine) -> Result<Duration> {
    machine.processor_time().with_context(|| format!("the peer of {} does not run", machine.name()))
}

fn milliseconds(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1e3
}

//! One machine of the lab and its peer.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io::{BufRead, BufReader};
use std::net::Ipv4Addr;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rialto_protocol::api::{Invited, MachineRow, Machines, Status, TaskRow};
use serde::de::DeserializeOwned;

use super::{Binaries, LabError, Output, Result, clock, http, processes, run_within, until};

/// The timeout from a peer's start until its API responds.
const START_TIMEOUT: Duration = Duration::from_secs(20);
/// The timeout for one CLI command. A deploy may wait for a minute.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(90);

/// A machine: its namespaces, its directory and its peer.
#[derive(Debug)]
pub struct Machine {
    pub(crate) name: String,
    pub(crate) address: Ipv4Addr,
    pub(crate) folder: PathBuf,
    /// `None` if the machine is only a loopback address.
    pub(crate) netns: Option<String>,
    pub(crate) binaries: Binaries,
    /// Flags for every start of the peer.
    pub(crate) flags: Vec<String>,
    /// The number that the machine's MAC address is derived from.
    pub(crate) serial: u32,
    /// Whether the peer gets neither `--listen` nor `--advertise` from the lab.
    pub(crate) has_default_addresses: bool,
    /// A process that keeps the mount and UTS namespaces alive while no peer runs.
    holder: Option<Child>,
    peer: Option<Child>,
}

impl Machine {
    pub(crate) fn new(name: String, address: Ipv4Addr, folder: PathBuf, binaries: Binaries) -> Result<Self> {
        std::fs::create_dir_all(&folder).map_err(LabError::io(format!("creating {}", folder.display())))?;
        // An empty file keeps the peer from reading the host's configuration.
        std::fs::write(folder.join("rialtod.toml"), "").map_err(LabError::io("writing the configuration file"))?;
        let (flags, netns, holder, peer) = (Vec::new(), None, None, None);
        let (serial, has_default_addresses) = (address.to_bits(), false);
        Ok(Self { name, address, folder, netns, binaries, flags, serial, has_default_addresses, holder, peer })
    }

    /// The machine's name: `m1`, `m2` and so on.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Sets the name that the peer gets at its next start.
    pub fn rename(&mut self, name: &str) {
        self.name = name.into();
    }

    /// The address at which the other machines of its segment reach this one.
    pub fn address(&self) -> Ipv4Addr {
        self.address
    }

    /// The path of the peer's API socket.
    pub fn socket(&self) -> PathBuf {
        self.folder.join("rialto.sock")
    }

    /// The peer's data directory.
    pub fn data(&self) -> PathBuf {
        self.folder.join("data")
    }

    /// The peer's standard output and error from all its starts.
    pub fn log(&self) -> String {
        std::fs::read_to_string(self.log_path()).unwrap_or_default()
    }

    fn log_path(&self) -> PathBuf {
        self.folder.join("rialtod.log")
    }

    /// The peer's process id, if it was started.
    pub fn pid(&self) -> Option<u32> {
        self.peer.as_ref().map(Child::id)
    }

    /// The address of the peer's DNS server, as seen from this machine.
    pub fn dns(&self) -> (Ipv4Addr, u16) {
        let ip = if self.netns.is_some() { Ipv4Addr::LOCALHOST } else { self.address };
        (ip, 7453)
    }

    /// Creates the machine's mount namespace, host name and a new boot id.
    pub(crate) fn power_on(&mut self, netns: String) -> Result<()> {
        let boot_id = self.folder.join("boot_id");
        let id = std::fs::read_to_string("/proc/sys/kernel/random/uuid").map_err(LabError::io("reading a uuid"))?;
        std::fs::write(&boot_id, id).map_err(LabError::io("writing a boot id"))?;
        let script =
            r#"hostname "$1" && mount --bind "$2" /proc/sys/kernel/random/boot_id && echo on && exec sleep infinity"#;
        let mut holder = Command::new("nsenter")
            .arg(format!("--net={}", processes::netns_path(&netns).display()))
            .args(["unshare", "--mount", "--uts", "--propagation", "private", "sh", "-c", script, "sh", &self.name])
            .arg(&boot_id)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()
            .map_err(LabError::io("starting a machine"))?;
        let mut said = String::new();
        if let Some(stdout) = holder.stdout.take() {
            BufReader::new(stdout).read_line(&mut said).map_err(LabError::io("starting a machine"))?;
        }
        self.holder = Some(holder);
        self.netns = Some(netns);
        if said.trim() == "on" {
            return Ok(());
        }
        Err(LabError::Impossible("cannot create a mount namespace with its own boot id".into()))
    }

    /// Kills all processes of the machine. The caller has already taken its link down.
    pub(crate) fn power_off(&mut self) {
        if let Some(netns) = &self.netns {
            processes::kill_all(std::slice::from_ref(netns));
            super::cleanup::remove_cgroups(&self.folder);
        }
        for child in [self.peer.take(), self.holder.take()].into_iter().flatten() {
            end(child);
        }
    }

    /// Builds a command that runs in this machine's namespaces.
    pub fn inside(&self, program: impl AsRef<Path>) -> Command {
        let program = program.as_ref();
        let (Some(netns), Some(holder)) = (&self.netns, &self.holder) else { return Command::new(program) };
        // `ip netns exec` would remount /sys and hide the cgroups.
        let mut command = Command::new("nsenter");
        command.arg(format!("--net={}", processes::netns_path(netns).display()));
        for (flag, kind) in [("mount", "mnt"), ("uts", "uts")] {
            command.arg(format!("--{flag}=/proc/{}/ns/{kind}", holder.id()));
        }
        command.arg("--").arg(program);
        command
    }

    /// Starts the peer with additional `flags` and waits until its API responds.
    pub fn start(&mut self, flags: &[&str]) -> Result<Duration> {
        self.spawn(flags)?;
        self.ready()
    }

    /// Starts the peer without waiting for it.
    pub fn spawn(&mut self, flags: &[&str]) -> Result<()> {
        self.spawn_with_variables(flags, &[])
    }

    /// Like [`Machine::spawn`], with additional environment variables.
    pub fn spawn_with_variables(&mut self, flags: &[&str], variables: &[(&str, &str)]) -> Result<()> {
        let mut command = self.peer_command()?;
        command.args(flags).envs(variables.iter().copied());
        self.peer = Some(command.spawn().map_err(LabError::io("starting rialtod"))?);
        Ok(())
    }

    /// Runs `rialtod` with flags that make it exit by itself, and returns its output.
    pub fn start_in_vain(&self, flags: &[&str], limit: Duration) -> Result<Output> {
        run_within(self.peer_command()?.args(flags), limit)
    }

    fn peer_command(&self) -> Result<Command> {
        let log = OpenOptions::new().create(true).append(true).open(self.log_path());
        let log: File = log.map_err(LabError::io("opening the peer's log"))?;
        let errors = log.try_clone().map_err(LabError::io("opening the peer's log"))?;
        let mut command = self.inside(&self.binaries.rialtod);
        // The user's `RIALTO_*` settings must not affect lab peers. The log level is passed on.
        let ours = |name: &str| name.starts_with("RIALTO_") && name != "RIALTO_LOG";
        for (name, _) in std::env::vars_os().filter(|(name, _)| ours(&name.to_string_lossy())) {
            command.env_remove(name);
        }
        // With the default, tests would lose their images on a host whose disk is nearly full. Release 0a461c7 ignores
        // the variable.
        command.env("RIALTO_EVICT_IMAGES_BELOW", "1m");
        let (dns, dns_port) = self.dns();
        let dns =
            (!self.flags.iter().any(|flag| flag == "--dns")).then(|| ["--dns".into(), format!("{dns}:{dns_port}")]);
        let address = format!("{}:7400", self.address);
        let addresses = (!self.has_default_addresses).then_some(["--listen", &address, "--advertise", &address]);
        command
            .arg("--data")
            .arg(self.data())
            .arg("--socket")
            .arg(self.socket())
            .arg("--config")
            .arg(self.folder.join("rialtod.toml"))
            .args(["--name", &self.name])
            .args(addresses.iter().flatten())
            .args(dns.iter().flatten())
            .args(&self.flags)
            .stdin(Stdio::null())
            .stdout(log)
            .stderr(errors);
        clock::show(&self.folder, &mut command)?;
        // A separate process group keeps Ctrl-C from reaching the peer. The lab stops it instead.
        std::os::unix::process::CommandExt::process_group(&mut command, 0);
        Ok(command)
    }

    /// Waits until the peer's API responds and returns the elapsed time.
    pub fn ready(&mut self) -> Result<Duration> {
        let began = Instant::now();
        loop {
            if let Ok(machines) = self.api::<Machines>("/v1/machines") {
                let took = began.elapsed();
                let me = machines.machines.into_iter().find(|machine| machine.this);
                me.map_or(Ok(()), |me| super::cleanup::remember_peer(&self.folder, &me.id))?;
                return Ok(took);
            }
            let ended = self.peer.as_mut().and_then(|peer| peer.try_wait().ok().flatten());
            if ended.is_some() || began.elapsed() > START_TIMEOUT {
                let outcome = ended.map_or("does not respond".into(), |status| format!("exited: {status}"));
                return Err(LabError::Command {
                    command: format!("rialtod of {}", self.name),
                    outcome,
                    said: self.last_words(15),
                });
            }
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// The last lines of the peer's log.
    pub fn last_words(&self, lines: usize) -> String {
        let log = self.log();
        let all: Vec<&str> = log.lines().collect();
        all[all.len().saturating_sub(lines)..].join("\n")
    }

    /// Kills the peer with SIGKILL. Its tasks keep running.
    pub fn kill_peer(&mut self) {
        if let Some(peer) = self.peer.take() {
            end(peer);
        }
    }

    /// Sends SIGTERM to the peer, waits for it to exit, and returns its exit code.
    pub fn stop(&mut self, limit: Duration) -> Result<i32> {
        let Some(mut peer) = self.peer.take() else { return Ok(0) };
        kill(Pid::from_raw(peer.id() as i32), Signal::SIGTERM).ok();
        let ended = until("the peer to exit", limit, || match peer.try_wait() {
            Ok(Some(status)) => Ok(super::command::exit_code(status)),
            _ => Err("still running".into()),
        });
        match ended {
            Ok((code, _)) => {
                clock::clean_up(peer.id());
                Ok(code)
            }
            Err(late) => {
                end(peer);
                Err(late)
            }
        }
    }

    /// Returns the peer's exit code if it has exited by itself.
    pub fn exit_code(&mut self) -> Option<i32> {
        let status = self.peer.as_mut()?.try_wait().ok()??;
        Some(super::command::exit_code(status))
    }

    /// Sets the peer's wall clock ahead of the true time. To change the clock of a running peer, call this once before
    /// starting it.
    pub fn set_clock(&self, ahead_seconds: i64) -> Result<()> {
        clock::set(&self.folder, ahead_seconds)
    }

    /// Suspends all processes of the machine with SIGSTOP.
    pub fn pause(&self) {
        self.signal(Signal::SIGSTOP);
    }

    /// Resumes all processes of the machine.
    pub fn resume(&self) {
        self.signal(Signal::SIGCONT);
    }

    fn signal(&self, signal: Signal) {
        match &self.netns {
            Some(netns) => processes::signal_all(netns, signal),
            None => self.pid().into_iter().for_each(|pid| {
                kill(Pid::from_raw(pid as i32), signal).ok();
            }),
        }
    }

    /// Runs `rialto` against this peer and returns its output, whatever its exit code.
    pub fn cli(&self, arguments: &[&str]) -> Result<Output> {
        run_within(&mut self.cli_command(arguments), COMMAND_TIMEOUT)
    }

    /// Builds a `rialto` command for this peer.
    pub fn cli_command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(&self.binaries.rialto);
        command.arg("--socket").arg(self.socket()).args(arguments);
        command.env_remove("RIALTO_API").env_remove("RIALTO_SOCKET");
        command
    }

    /// Runs `rialto` against this peer and fails unless it succeeds.
    pub fn done(&self, arguments: &[&str]) -> Result<Output> {
        self.cli(arguments)?.ok()
    }

    /// Runs `rialto -o json` against this peer and parses the output.
    pub fn json<T: DeserializeOwned>(&self, arguments: &[&str]) -> Result<T> {
        self.done(&[&["-o", "json"], arguments].concat())?.json()
    }

    /// `rialto ps`.
    pub fn ps(&self) -> Result<Vec<TaskRow>> {
        self.json(&["ps"])
    }

    /// `rialto machine ls`.
    pub fn machines(&self) -> Result<Vec<MachineRow>> {
        self.json(&["machine", "ls"])
    }

    /// `rialto status`.
    pub fn status(&self) -> Result<Status> {
        self.json(&["status"])
    }

    /// Creates a join token. `arguments` are passed to `rialto invite`.
    pub fn invite(&self, arguments: &[&str]) -> Result<String> {
        let invited: Invited = self.json(&[&["invite"], arguments].concat())?;
        Ok(invited.token)
    }

    /// Sends `GET path` to the peer's API and parses the JSON response.
    pub fn api<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        let said = self.get(path)?;
        serde_json::from_str(&said).map_err(|error| LabError::Unreadable {
            what: format!("GET {path} at {}", self.name),
            error: error.to_string(),
            said,
        })
    }

    /// Like [`Machine::api`], with the timeout of a command. A wait calls this, because a start of the CLI costs many
    /// times as much as the request.
    pub(super) fn poll<T: DeserializeOwned>(&self, path: &str) -> std::result::Result<T, String> {
        let request = || {
            let stream = UnixStream::connect(self.socket())?;
            stream.set_read_timeout(Some(COMMAND_TIMEOUT))?;
            http::get(stream, "rialto", path)
        };
        let body = request().map_err(|error| format!("GET {path}: {error}"))?.body;
        serde_json::from_str(&body).map_err(|error| format!("GET {path}: {error}: {body}"))
    }

    /// Sends `GET path` to the peer's API and returns the body.
    fn get(&self, path: &str) -> Result<String> {
        let response = UnixStream::connect(self.socket()).and_then(|stream| http::get(stream, "rialto", path));
        Ok(response.map_err(LabError::io(format!("GET {path} at {}", self.name)))?.body)
    }

    /// The peer's metrics, keyed by name and labels.
    pub fn metrics(&self) -> Result<BTreeMap<String, f64>> {
        let text = self.get("/metrics")?;
        let lines = text.lines().filter(|line| !line.starts_with('#'));
        Ok(lines
            .filter_map(|line| line.rsplit_once(' '))
            .filter_map(|(name, value)| Some((name.into(), value.parse().ok()?)))
            .collect())
    }

    /// The ids of this machine's processes with this command name.
    pub fn processes_named(&self, name: &str) -> Vec<i32> {
        let within = self.netns.as_deref().map(processes::within).unwrap_or_default();
        within.into_iter().filter(|pid| processes::name(*pid).is_some_and(|is| is == name)).collect()
    }

    /// Adds flags to every later start of this peer.
    pub fn set_flags(&mut self, flags: &[&str]) {
        self.flags.extend(flags.iter().map(|flag| flag.to_string()));
    }

    /// Sets the programs for later starts of this peer and for later CLI commands.
    pub fn set_binaries(&mut self, binaries: Binaries) {
        self.binaries = binaries;
    }

    /// Moves the machine to another address in a /24 network, until it boots again. Call it before the peer starts.
    pub fn set_address(&mut self, address: Ipv4Addr) -> Result<()> {
        if let Some(netns) = &self.netns {
            let commands = format!("addr del {}/24 dev eth0\naddr add {address}/24 dev eth0\n", self.address);
            super::command::feed("ip", &["-n", netns, "-batch", "-"], &commands)?;
        }
        self.address = address;
        Ok(())
    }

    /// The peer's memory in bytes: (RSS, PSS).
    pub fn memory(&self) -> Option<(u64, u64)> {
        processes::memory(self.pid()?)
    }

    /// The CPU time that the peer has used.
    pub fn processor_time(&self) -> Option<Duration> {
        processes::processor_time(self.pid()?)
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        self.power_off();
    }
}

/// Kills and reaps a child process.
fn end(mut child: Child) {
    child.kill().ok();
    child.wait().ok();
    clock::clean_up(child.id());
}

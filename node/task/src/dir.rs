//! The task directory, which holds all state of a task that must survive a daemon restart.
//!
//! The state files are versioned JSON, and readers ignore unknown fields. Daemons and shims of different releases share
//! these files, so their names and fields must not change. Each file ends with a checksum that older readers take
//! for whitespace; see [`state_file`].

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};

use nix::libc;
use nix::sys::signal::Signal;
use rialto_data::base::ids::TaskId;
use rialto_data::model::access::Role;
use rialto_data::model::health::HealthCheck;
use rialto_data::model::task::TaskReport;
use rialto_data::model::{Container, Health, TaskSpec};
use rialto_node_base::sys::descriptor::path_of;
use rialto_node_base::sys::process::Process;
use rialto_node_base::sys::remove_tree::remove_tree;
use rialto_storage::atomic_file::{self, Durability};
use rialto_storage::state_file::{self, Integrity};
use rialto_storage::unless_absent;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::cdi::RuntimeEdits;
use super::devices::Unit;
use super::mounts::Mounted;
use super::userns::Remap;

/// The version of the files and of the [control protocol](super::control).
pub const VERSION: u32 = 1;

/// The name of the socket in [`TaskDir::api`].
pub const API_SOCKET: &str = "rialto.sock";

/// The name of the socket of the read-only Docker API.
const DOCKER_SOCKET: &str = "docker.sock";

/// The start of the names of shipped content in [`TaskDir::volumes`].
pub const SHIPPED_PREFIX: &str = "shipped-";

/// The space reserved for `exit.json`. It is enough for a reason of a few sentences.
const EXIT_BYTES: usize = 4_096;

/// The directory `DATA/executor/tasks/CLAIM`.
#[derive(Clone, Debug)]
pub struct TaskDir(PathBuf);

/// The task that a shim runs (`plan.json`). The daemon writes it before starting the shim, and again when it
/// changes the limits.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Plan {
    pub version: u32,
    /// The claim ID in hexadecimal, which is also the container ID.
    pub claim: String,
    /// `None` for a task that an earlier release has started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub task: Option<TaskId>,
    /// The path in each cgroup hierarchy: `/PREFIX/CLAIM`.
    pub cgroup: String,
    pub hostname: String,
    pub image: Image,
    /// The image of each `pre_start` step.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub step_images: Vec<Image>,
    /// Replaces the image's command.
    pub command: Vec<String>,
    pub environment: BTreeMap<String, String>,
    pub limits: Limits,
    /// The volumes and bind mounts, with their host paths.
    #[serde(default)]
    pub mounts: Vec<Mounted>,
    /// The device units assigned to the task.
    #[serde(default)]
    pub units: Vec<Unit>,
    /// The mounts and hooks that the task's GPUs need.
    #[serde(default, skip_serializing_if = "RuntimeEdits::is_empty")]
    pub cdi: RuntimeEdits,
    /// The service's container options.
    #[serde(default)]
    pub container: Container,
    /// The filtered copy of the host's `/etc`.
    pub etc: PathBuf,
    /// The directory with the task's `hostname`, `hosts` and `resolv.conf`. Release 0a461c7 wrote none for a task on the
    /// host network.
    #[serde(default)]
    pub names: Option<PathBuf>,
    /// Whether the task uses the host network: see [`Plan::uses_host_network`].
    #[serde(default)]
    pub host_network: bool,
    /// Paths that the task must never see.
    pub hide: Vec<PathBuf>,
    /// The staging directory: an empty mount point on which each shim mounts a private tmpfs.
    pub bench: PathBuf,
    /// The directory in which shims share compiled seccomp profiles.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seccomp_cache: Option<PathBuf>,
    /// The user namespace mapping. With `None`, the task uses the host's UIDs and GIDs.
    #[serde(default)]
    pub remap: Option<Remap>,
    /// The size limit of the log. With 0, the log stays empty.
    pub log_bytes_max: u64,
    /// Whether the daemon archives the closed files of the log.
    #[serde(default)]
    pub archives_log: bool,
    /// The TCP ports that the task must listen on before it receives traffic.
    #[serde(default)]
    pub listens: Vec<u16>,
    /// Whether the task may run only while it has a lease.
    #[serde(default)]
    pub leased: bool,
    /// The identity with which the task calls the API.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub workload: Option<Workload>,
    /// The identity with which the task calls the read-only Docker API.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub docker_api: Option<Workload>,
}

/// A task's workload identity.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Workload {
    pub namespace: String,
    /// The task's name, `APP.SERVICE.SLOT`.
    pub task: String,
    pub role: Role,
}

impl Workload {
    /// The identity of a task with this role.
    pub fn of(spec: &TaskSpec, role: Role) -> Self {
        Self { namespace: spec.task.app.namespace.clone(), task: spec.task.to_string(), role }
    }
}

/// A task's lease (`lease.json`). The daemon writes it on each renewal, before it notifies the shim.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    /// The deadline, in milliseconds of the boot-time clock.
    pub until_ms: u64,
    /// The task's grace period between the stop signal and SIGKILL.
    pub grace_ms: u64,
}

/// The source of a container's root file system.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Image {
    Host,
    Layers(Box<Layers>),
}

/// The layers and run-time configuration of an image.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Layers {
    /// The manifest's digest, as `sha256:HEX`.
    pub digest: String,
    /// The directory of unpacked layers. `layers` names those of this image, topmost first.
    pub store: PathBuf,
    pub layers: Vec<String>,
    pub entrypoint: Vec<String>,
    pub command: Vec<String>,
    pub environment: Vec<String>,
    pub working_dir: String,
    pub user: String,
    /// The paths that the image declares as volumes.
    #[serde(default)]
    pub volumes: Vec<String>,
    /// The stop signal, such as `SIGQUIT`, `QUIT` or a number. The default is SIGTERM.
    #[serde(default)]
    pub stop_signal: Option<String>,
    /// The image's health check.
    #[serde(default)]
    pub health: Option<HealthCheck>,
}

/// The cgroup limits of a task. `None` means unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limits {
    pub cpu_millis: Option<u64>,
    pub memory_bytes: Option<u64>,
    pub pids: u64,
    /// The CPU reservation, which sets the task's weight. `None` keeps the kernel's default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reserved_cpu_millis: Option<u64>,
}

/// The processes of a task and its start time (`life.json`). The shim writes it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ShimInfo {
    pub version: u32,
    pub boot_id: String,
    pub shim: Process,
    /// The container's first process. It is set just before the container starts.
    #[serde(default)]
    pub init: Option<Process>,
    /// Wall-clock time in milliseconds.
    #[serde(default)]
    pub started_at: Option<u64>,
}

/// How a task ended (`exit.json`). It is the last file to be written.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exit {
    pub version: u32,
    /// `None` if the task never ran or its exit code is unknown.
    pub exit_code: Option<i32>,
    #[serde(default)]
    pub oom_killed: bool,
    /// Whether lease expiry ended the task.
    #[serde(default)]
    pub expired: bool,
    /// Wall-clock time in milliseconds.
    pub ended_at: u64,
    #[serde(default)]
    pub reason: Option<String>,
}

impl Exit {
    /// Creates a failure without an exit code.
    pub fn failed(reason: impl Into<String>) -> Self {
        let ended_at = rialto_node_base::sys::process::wall_ms();
        Self {
            version: VERSION,
            exit_code: None,
            oom_killed: false,
            expired: false,
            ended_at,
            reason: Some(reason.into()),
        }
    }

    /// Converts the exit to a report for the brain.
    pub fn report(&self) -> TaskReport {
        match self.exit_code {
            Some(exit_code) if self.expired => TaskReport::Expired { exit_code, ended_at: self.ended_at },
            Some(exit_code) => TaskReport::Exited { exit_code, oom_killed: self.oom_killed, ended_at: self.ended_at },
            None => {
                TaskReport::Failed { reason: self.reason.clone().unwrap_or_else(|| "the task never started".into()) }
            }
        }
    }
}

impl Plan {
    /// Whether the task uses the host network.
    pub fn uses_host_network(&self) -> bool {
        self.host_network || self.names.is_none()
    }

    /// Returns the image's manifest digest, or `None` for the image `host`.
    pub fn digest(&self) -> Option<String> {
        match &self.image {
            Image::Host => None,
            Image::Layers(image) => Some(image.digest.clone()),
        }
    }
}

impl Plan {
    /// Returns whether the task runs under the minimal init.
    ///
    /// A leased task always does. It must die with its shim, and a program that changes its user loses its parent-death
    /// signal.
    pub fn has_init(&self) -> bool {
        self.container.init || self.leased
    }

    /// Returns the signal that requests a graceful stop.
    pub fn stop_signal(&self) -> i32 {
        if let Some(number) = self.container.stop_signal.as_deref().and_then(signal) {
            return number;
        }
        let named = match &self.image {
            Image::Host => None,
            Image::Layers(image) => image.stop_signal.as_deref().and_then(signal),
        };
        named.unwrap_or(libc::SIGTERM)
    }
}

/// Parses a signal name, with or without `SIG`, or a signal number.
fn signal(text: &str) -> Option<i32> {
    let bare = text.trim().to_ascii_uppercase();
    let bare = bare.strip_prefix("SIG").unwrap_or(&bare);
    let real_time = |offset: &str, from: i32, sign: i32| Some(from + sign * offset.parse::<i32>().ok()?);
    let number = match bare.parse() {
        Ok(number) => number,
        Err(_) if bare == "RTMIN" => libc::SIGRTMIN(),
        Err(_) if bare == "RTMAX" => libc::SIGRTMAX(),
        Err(_) => match (bare.strip_prefix("RTMIN+"), bare.strip_prefix("RTMAX-")) {
            (Some(offset), _) => real_time(offset, libc::SIGRTMIN(), 1)?,
            (_, Some(offset)) => real_time(offset, libc::SIGRTMAX(), -1)?,
            _ => format!("SIG{bare}").parse::<Signal>().ok()? as i32,
        },
    };
    (1..=libc::SIGRTMAX()).contains(&number).then_some(number)
}

impl TaskDir {
    /// Refers to the directory at `path`, which need not exist.
    pub fn at(path: impl Into<PathBuf>) -> Self {
        Self(path.into())
    }

    /// Creates the directory, accessible only to its owner.
    pub fn create(&self) -> io::Result<()> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.0)
    }

    /// Returns the directory's path.
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Reads the container's OCI configuration.
    pub fn read_oci_config<T: DeserializeOwned>(&self) -> io::Result<T> {
        self.read("config.json")
    }

    pub fn write_oci_config(&self, config: &impl Serialize) -> io::Result<()> {
        self.write("config.json", config)
    }

    /// Returns the directory of shipped content and of a run's anonymous volumes, which are deleted with the task.
    pub fn volumes(&self) -> PathBuf {
        self.0.join("volumes")
    }

    /// Returns the directory of the current `pre_start` step, which holds its writable layer.
    pub fn step(&self) -> Self {
        Self(self.0.join("step"))
    }

    /// Returns the path of the shim's standard error.
    pub fn stderr_path(&self) -> PathBuf {
        self.0.join("shim.err")
    }

    /// Binds the control socket. Connections succeed as long as a process holds the listener, which shows whether the
    /// shim is alive.
    pub fn listen(&self) -> io::Result<UnixListener> {
        let _ = fs::remove_file(self.0.join("control.sock"));
        self.with_short_path("control.sock", UnixListener::bind)
    }

    /// Returns the directory that holds only the task's API socket.
    pub fn api(&self) -> PathBuf {
        self.0.join("api")
    }

    /// Binds the task's API socket, replacing an earlier one. Every user in the container may connect to it. The task
    /// directory's mode keeps the host's users out.
    pub fn listen_api(&self) -> io::Result<UnixListener> {
        let (dir, draft) = (self.api(), self.0.join("api.sock.new"));
        fs::create_dir_all(&dir)?;
        fs::set_permissions(&dir, fs::Permissions::from_mode(0o755))?;
        let _ = fs::remove_file(&draft);
        let listener = self.with_short_path("api.sock.new", UnixListener::bind)?;
        fs::set_permissions(&draft, fs::Permissions::from_mode(0o666))?;
        fs::rename(&draft, dir.join(API_SOCKET))?;
        Ok(listener)
    }

    /// Returns the path of the socket of the read-only Docker API.
    pub fn docker_socket(&self) -> PathBuf {
        self.0.join(DOCKER_SOCKET)
    }

    /// Binds the socket of the read-only Docker API, with the same access as [`TaskDir::listen_api`].
    pub fn listen_docker(&self) -> io::Result<UnixListener> {
        let _ = fs::remove_file(self.docker_socket());
        let listener = self.with_short_path(DOCKER_SOCKET, UnixListener::bind)?;
        fs::set_permissions(self.docker_socket(), fs::Permissions::from_mode(0o666))?;
        Ok(listener)
    }

    /// Connects to the control socket. Fails if no shim is running.
    pub fn connect(&self) -> io::Result<UnixStream> {
        self.with_short_path("control.sock", UnixStream::connect)
    }

    /// Runs `act` with a short path through a descriptor. A socket path is limited to 107 bytes, and the data
    /// directory's path may be longer.
    fn with_short_path<T>(&self, name: &str, act: impl FnOnce(PathBuf) -> io::Result<T>) -> io::Result<T> {
        let dir = File::open(&self.0)?;
        act(path_of(&dir).join(name))
    }

    pub fn read_plan(&self) -> io::Result<Plan> {
        self.read("plan.json")
    }

    pub fn write_plan(&self, plan: &Plan) -> io::Result<()> {
        self.write("plan.json", plan)
    }

    pub fn read_shim_info(&self) -> io::Result<ShimInfo> {
        self.read("life.json")
    }

    /// Does not sync: the processes are gone after a reboot anyway.
    pub fn write_shim_info(&self, shim_info: &ShimInfo) -> io::Result<()> {
        self.write("life.json", shim_info)
    }

    pub fn read_lease(&self) -> io::Result<Lease> {
        self.read("lease.json")
    }

    /// Does not sync: no lease survives a reboot.
    pub fn write_lease(&self, lease: &Lease) -> io::Result<()> {
        self.write("lease.json", lease)
    }

    pub fn read_exit(&self) -> io::Result<Exit> {
        self.read("exit.json")
    }

    /// Reserves disk space for the exit record, in case the task fills the disk.
    pub fn reserve_exit(&self) -> io::Result<()> {
        fs::write(self.0.join("exit.json.new"), [b' '; EXIT_BYTES])
    }

    /// Writes the exit record and syncs it to disk.
    pub fn write_exit(&self, exit: &Exit) -> io::Result<()> {
        self.replace_exit(exit, File::sync_all)?;
        File::open(&self.0)?.sync_all()
    }

    /// Writes the exit record, and returns a function that syncs it to disk.
    pub fn write_exit_unsynced(&self, exit: &Exit) -> io::Result<impl FnOnce() -> io::Result<()> + use<>> {
        let (file, dir) = (self.replace_exit(exit, |_| Ok(()))?, File::open(&self.0)?);
        Ok(move || file.sync_all().and_then(|()| dir.sync_all()))
    }

    fn replace_exit(&self, exit: &Exit, before_rename: impl FnOnce(&File) -> io::Result<()>) -> io::Result<File> {
        let temporary = self.0.join("exit.json.new");
        // Overwrite the reserved space, if any, and pad the JSON with spaces.
        let mut file = File::options().write(true).create(true).truncate(false).open(&temporary)?;
        let mut bytes = serde_json::to_vec(exit)?;
        bytes.resize(bytes.len().max(EXIT_BYTES - state_file::CHECKSUM_BYTES), b' ');
        let bytes = state_file::with_checksum(bytes);
        file.write_all(&bytes)?;
        file.set_len(bytes.len() as u64)?;
        before_rename(&file)?;
        fs::rename(&temporary, self.0.join("exit.json"))?;
        Ok(file)
    }

    /// Reads the last recorded health status.
    pub fn read_health(&self) -> io::Result<Health> {
        self.read("health.json")
    }

    /// Does not sync: the next check produces the status again.
    pub fn write_health(&self, health: Health) -> io::Result<()> {
        self.write("health.json", &health)
    }

    /// Removes the files that only a running task needs. The log and the exit record stay.
    pub fn clear(&self) {
        for dir in ["upper", "work", "volumes", "api", "step", "names"] {
            let _ = remove_tree(&self.0.join(dir));
        }
        let _ = fs::remove_file(self.docker_socket());
        let _ = fs::remove_file(self.0.join("control.sock"));
    }

    /// Removes the whole directory.
    pub fn remove(&self) -> io::Result<()> {
        unless_absent(remove_tree(&self.0))
    }

    /// Lists the files that have a flipped bit, which each read corrects.
    pub fn corrected_files(&self) -> Vec<PathBuf> {
        let names = ["plan.json", "life.json", "config.json", "lease.json", "health.json", "exit.json"];
        let is_corrected = |path: &PathBuf| matches!(state_file::inspect(path), Ok((_, Integrity::Corrected)));
        names.into_iter().map(|name| self.0.join(name)).filter(is_corrected).collect()
    }

    /// Reads a JSON file. Damage is an error of the kind `InvalidData` that names the file.
    fn read<T: DeserializeOwned>(&self, name: &str) -> io::Result<T> {
        let path = self.0.join(name);
        let (content, integrity) = state_file::inspect(&path)?;
        serde_json::from_slice(&content).map_err(|error| match integrity {
            // The library's message may quote a value from the task's environment.
            Integrity::Unchecked => state_file::damaged(&path, "it cannot be parsed"),
            _ => io::Error::other(format!("{} is from another version: {error}", path.display())),
        })
    }

    /// Writes a JSON file atomically.
    fn write<T: Serialize>(&self, name: &str, value: &T) -> io::Result<()> {
        let bytes = state_file::with_checksum(serde_json::to_vec(value)?);
        atomic_file::replace(&self.0.join(name), &self.0.join(format!("{name}.new")), &bytes, Durability::Unsynced)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_plain_json_with_a_checksum() {
        let data = tempfile::tempdir().unwrap();
        let (dir, path) = (TaskDir::at(data.path()), data.path().join("exit.json"));
        let exit = Exit { exit_code: Some(0), ..Exit::failed("none") };
        dir.reserve_exit().unwrap();
        dir.write_exit(&exit).unwrap();
        let text = fs::read_to_string(&path).unwrap();
        assert_eq!((serde_json::from_str::<Exit>(&text).unwrap(), text.len()), (exit.clone(), EXIT_BYTES));

        fs::write(&path, text.replace(r#""exit_code":0"#, r#""exit_code":1"#)).unwrap();
        assert_eq!((dir.read_exit().unwrap(), dir.corrected_files()), (exit.clone(), vec![path.clone()]));
        fs::write(&path, text.replace(r#""exit_code":0"#, r#""exit_code":3"#)).unwrap();
        assert!(dir.read_exit().unwrap_err().to_string().contains("exit.json is damaged"));
        fs::write(&path, text.trim_end()).unwrap();
        assert_eq!(dir.read_exit().unwrap(), exit, "release 0a461c7 writes no checksum");
    }

    #[test]
    fn signals_are_parsed_by_name_and_number() {
        for (text, number) in [
            ("SIGQUIT", Some(libc::SIGQUIT)),
            ("usr1", Some(libc::SIGUSR1)),
            ("9", Some(9)),
            ("SIGRTMIN+3", Some(libc::SIGRTMIN() + 3)),
            ("RTMAX", Some(libc::SIGRTMAX())),
            ("", None),
            ("0", None),
            ("-1", None),
            ("65", None),
            ("SIGNOTHING", None),
        ] {
            assert_eq!(signal(text), number, "{text}");
        }
    }
}

//! Configures and runs one Nomad agent, as server and client, on each machine of a lab.
//!
//! Nomad runs only inside the machines, which have no route out of the lab. Its mounts exist only in their mount
//! namespaces and end with them, so the lab deletes Nomad's directories without passing through a mount.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};

use anyhow::{Context, Result};
use rialto_chaos::netns::{Lab, Machine, run};

use super::MACHINES;
use super::workloads::SERVICE_COMMAND;

/// With cgroup v1, Nomad creates the cgroups of `exec` tasks below this one, whatever its `cgroup_parent` is.
const SHARED_CGROUP: &str = "nomad";
/// The number of lines of each agent's log in an error message.
const LOG_LINES: usize = 10;

/// The program `nomad` on this host.
pub struct Installation {
    program: PathBuf,
}

impl Installation {
    /// Finds Nomad in `PATH`. Fails if it is missing, or if the host's own Nomad client has cgroups.
    pub fn find() -> Result<Self> {
        let search = std::env::var_os("PATH").unwrap_or_default();
        let program =
            std::env::split_paths(&search).map(|directory| directory.join("nomad")).find(|file| file.is_file());
        let program = program.context("`nomad` is not in PATH; install Nomad 1.6.3 to run it")?.canonicalize()?;
        Lab::bare(0)?.reserve_cgroup(SHARED_CGROUP)?;
        Ok(Self { program })
    }
}

/// The agents and their lab. Dropping it ends all their processes, and removes their cgroups and files.
pub struct Agents {
    processes: Vec<Child>,
    pub lab: Lab,
}

impl Agents {
    /// Starts the agents without waiting for them.
    pub fn start(nomad: &Installation) -> Result<Self> {
        let mut agents = Self { processes: Vec::new(), lab: Lab::bare(MACHINES)? };
        let lab = &agents.lab;
        lab.reserve_cgroup(SHARED_CGROUP)?;
        let chroot = prepare_chroot(&lab.folder().join("chroot"))?;
        for machine in lab.machines() {
            // With cgroup v2, clients that share a parent remove each other's cgroups.
            let (directory, cgroup) = (machine.data(), format!("rialto-nomad-{}", machine.address()));
            lab.reserve_cgroup(&cgroup)?;
            fs::create_dir_all(&directory)?;
            let file = directory.join("agent.hcl");
            fs::write(&file, configuration(lab, machine, &cgroup, &chroot))?;
            let log = File::create(log_path(machine))?;
            let mut command = machine.inside(&nomad.program);
            command.args(["agent", "-config"]).arg(file);
            // The user's variables could name a proxy, or a Consul or Vault server.
            command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
            // Nomad creates two sockets per task in its temporary directory.
            command.env("TMPDIR", &directory).env("CHECKPOINT_DISABLE", "1");
            command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).process_group(0);
            agents.processes.push(command.spawn().context("starting Nomad")?);
        }
        Ok(agents)
    }

    /// The number of allocations that have a directory on any machine.
    pub fn allocation_count(&self) -> std::io::Result<usize> {
        self.lab.machines().iter().map(|machine| Ok(fs::read_dir(machine.data().join("alloc"))?.count())).sum()
    }

    /// The last lines of each agent's log.
    pub fn logs(&self) -> String {
        let last_lines = |machine: &Machine| {
            let log = fs::read_to_string(log_path(machine)).unwrap_or_default();
            let lines: Vec<&str> = log.lines().collect();
            let last = lines[lines.len().saturating_sub(LOG_LINES)..].join("\n");
            format!("--- end of Nomad's log on {}:\n{last}\n", machine.name())
        };
        self.lab.machines().iter().map(last_lines).collect()
    }
}

impl Drop for Agents {
    fn drop(&mut self) {
        // The lab kills the executors and the tasks afterwards.
        for process in &mut self.processes {
            process.kill().ok();
            process.wait().ok();
        }
    }
}

fn log_path(machine: &Machine) -> PathBuf {
    machine.data().join("agent.log")
}

/// Copies the tasks' programs, their libraries and the user database to `directory`, and returns them as the entries
/// of `chroot_env`. The copies share a file system with the tasks' directories, so Nomad hard-links them.
fn prepare_chroot(directory: &Path) -> Result<String> {
    let mut files = BTreeSet::from(["/etc/passwd".to_owned(), "/etc/group".to_owned()]);
    for program in ["true", SERVICE_COMMAND[0]].map(|name| format!("/bin/{name}")) {
        let libraries = run("ldd", &[&program])?.stdout;
        files.extend(libraries.split_whitespace().filter(|word| word.starts_with('/')).map(String::from));
        files.insert(program);
    }
    fs::create_dir_all(directory)?;
    let entry = |(number, file): (usize, &String)| {
        let copy = directory.join(number.to_string());
        fs::copy(file, &copy).with_context(|| format!("copying {file}"))?;
        Ok(format!("    {copy:?} = {file:?}\n"))
    };
    files.iter().enumerate().map(entry).collect()
}

/// The configuration of one agent. `docs/reference/figures.md` lists its differences from Nomad's defaults.
fn configuration(lab: &Lab, machine: &Machine, cgroup: &str, chroot: &str) -> String {
    let (name, address, directory) = (machine.name(), machine.address(), machine.data());
    let servers: Vec<String> = lab.machines().iter().map(|server| server.address().to_string()).collect();
    let no_consul = format!("unix://{}", directory.join("no-consul.sock").display());
    format!(
        r#"name                 = "{name}"
bind_addr            = "{address}"
data_dir             = {directory:?}
log_level            = "WARN"
disable_update_check = true

consul {{
  # An agent always tries to reach Consul, so it gets a socket that does not exist.
  address          = {no_consul:?}
  auto_advertise   = false
  server_auto_join = false
  client_auto_join = false
}}

vault {{
  enabled = false
}}

server {{
  enabled          = true
  bootstrap_expect = {MACHINES}

  server_join {{
    retry_join     = {servers:?}
    retry_interval = "250ms"
  }}

  # Bin packing would put all tasks on one of these large machines.
  default_scheduler_config {{
    scheduler_algorithm = "spread"
  }}
}}

client {{
  enabled           = true
  network_interface = "eth0"
  cgroup_parent     = "/{cgroup}"
  cpu_total_compute = 100000
  memory_total_mb   = 262144

  # No garbage collection runs during a measurement.
  gc_max_allocs            = 10000
  gc_disk_usage_threshold  = 100
  gc_inode_usage_threshold = 100

  options {{
    "driver.allowlist" = "exec"
    # The allowlist also excludes the fingerprinters that other versions add.
    "fingerprint.allowlist" = "arch,cgroup,cpu,host,memory,network,nomad,signal,storage"
    "fingerprint.denylist"  = "env_aws,env_gce,env_azure,env_digitalocean,consul,vault"
  }}

  chroot_env {{
{chroot}  }}
}}
"#
    )
}

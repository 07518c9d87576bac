//! Three machines whose volumes are on disks of their own, and the files that commands take.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rialto_chaos::netns::{Lab, Machine, Output, run, run_within};
use rialto_protocol::api::{VolumeDetails, VolumeList};
use serde_json::{Value, json};

use super::checks::PATIENCE;
use super::hints::Hint;
use super::image::TAG;
use super::model::Spec;
use super::steps::Outage;

pub const MACHINES: usize = 3;
pub const APP: &str = "shop";
/// The exit code of a command whose timeout has expired.
const TIMED_OUT: i32 = 6;
/// The time that a command may take. An old restic repeats each failing read for a minute.
const COMMAND_PATIENCE: Duration = Duration::from_secs(600);
/// The state of a volume that was released or converted.
pub const GIVEN_UP: &str = "given up";

/// The name of a replica's volume.
pub fn volume_name(slot: u32) -> String {
    format!("{APP}/data-{slot}")
}

pub struct Cluster {
    pub lab: Lab,
    /// The hints that commands have printed, until a step takes them.
    pub hints: RefCell<BTreeSet<Hint>>,
}

impl Cluster {
    pub fn new() -> Result<Self> {
        let mut cluster = Self { lab: Lab::new(MACHINES)?, hints: RefCell::default() };
        let journal = format!("bind={}", cluster.path("journal").display());
        let backups = format!("bind={}/*", cluster.path("backups").display());
        fs::create_dir_all(cluster.path("empty"))?;
        // The rules under test do not concern the task network, which would take much of the CPU time.
        cluster.lab.set_flags(&["--task-range", "none", "--dns", "none", "--allow", &journal, "--allow", &backups]);
        for index in 0..MACHINES {
            let data = cluster.machine(index).data();
            fs::write(data.with_file_name("rialtod.toml"), "[registries]\ndefault = \"\"\n")?;
            fs::create_dir_all(data.join("volumes"))?;
            fs::create_dir_all(cluster.disk(index))?;
            cluster.mount_disk(index)?;
        }
        cluster.lab.found()?;
        Ok(cluster)
    }

    pub fn machine(&self, index: usize) -> &Machine {
        self.lab.machine(index)
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.lab.folder().join(name)
    }

    /// Runs `rialto` in a directory without an app file, and collects its hints. It is an error if the command waits
    /// until a timeout.
    pub fn cli(&self, at: usize, arguments: &[&str]) -> Result<Output> {
        let mut command = self.machine(at).cli_command(arguments);
        let output = run_within(command.current_dir(self.path("empty")), COMMAND_PATIENCE)?;
        self.hints
            .borrow_mut()
            .extend([&output.stdout, &output.stderr].into_iter().flat_map(|text| Hint::all_in(text)));
        ensure!(output.code != TIMED_OUT, "timed out: {output:?}");
        Ok(output)
    }

    /// Runs `rialto`, which must succeed. Returns everything that it printed.
    pub fn done(&self, at: usize, arguments: &[&str]) -> Result<String> {
        let output = self.cli(at, arguments)?.ok()?;
        Ok(output.stdout + &output.stderr)
    }

    /// Writes an app file and the value of its secret. Returns the file's path.
    pub fn app_file(&self, app: &Value, secret: u32) -> Result<String> {
        fs::write(self.path("key"), format!("{secret}\n"))?;
        fs::write(self.path("compose.yaml"), app.to_string())?;
        Ok(self.path("compose.yaml").display().to_string())
    }

    pub fn app(&self, spec: Spec) -> Value {
        let journal = format!("{}:/journal", self.path("journal").display());
        let service = |name: &str, replicas: u32, volumes: &[&str]| {
            let at_once = json!({"parallelism": 0, "monitor": "0s"});
            json!({
                "image": TAG,
                "environment": {"SERVICE": name, "SLOT": "{{.Task.Slot}}", "VERSION": spec.version.to_string()},
                "secrets": ["key"],
                "volumes": volumes,
                "healthcheck": {"disable": true},
                "stop_grace_period": "1m",
                "deploy": {"replicas": replicas, "update_config": at_once, "rollback_config": at_once},
            })
        };
        let mut web = service("web", spec.web, &[&journal]);
        // On a slow host, a machine that only seems to be down must not lose its tasks.
        web["x-rialto"] = json!({"lost_after": "10m"});
        let data = match spec.is_mirrored {
            true => json!({"per_replica": true, "copies": 2, "size": "256m"}),
            false => json!({"per_replica": true}),
        };
        json!({
            "name": APP,
            "services": {
                "db": service("db", spec.db, &[&journal, "data:/data"]),
                "web": web,
            },
            "volumes": {"data": {"x-rialto": data}},
            "secrets": {"key": {"file": self.path("key")}},
        })
    }

    pub fn volumes(&self, at: usize) -> Result<Vec<VolumeDetails>> {
        Ok(self.machine(at).api::<VolumeList>("/v1/volumes")?.volumes)
    }

    /// The volume that a replica's tasks use, as a peer lists it.
    pub fn volume(&self, at: usize, slot: u32) -> Result<VolumeDetails> {
        let mut volumes = self.volumes(at)?;
        volumes.retain(|volume| volume.row.name == volume_name(slot) && volume.row.state != GIVEN_UP);
        ensure!(volumes.len() == 1, "m{} lists {volumes:?} for {}", at + 1, volume_name(slot));
        Ok(volumes.remove(0))
    }

    pub fn index_of(&self, machine: &str) -> Result<usize> {
        self.lab.index_of(machine).with_context(|| format!("unknown machine {machine}"))
    }

    /// Returns a directory with the files of a volume. That of a plain volume is on its machine's disk. The files of a
    /// mirror are inside an image, so the peer `at` exports them.
    pub fn files_of(&self, at: usize, volume: &VolumeDetails) -> Result<PathBuf> {
        if volume.mirror.is_none() {
            return Ok(self.disk(self.index_of(&volume.row.machine)?).join(&volume.row.id).join("data"));
        }
        let archive = self.path("export.tar").display().to_string();
        let directory = self.path("export");
        fs::remove_dir_all(&directory).ok();
        fs::create_dir(&directory)?;
        self.done(at, &["volume", "backup", &volume.row.id, &archive])?;
        run("tar", &["-xf", &archive, "-C", &directory.to_string_lossy()])?;
        Ok(directory)
    }

    pub fn disk(&self, index: usize) -> PathBuf {
        self.path(&format!("disk-{}", index + 1))
    }

    /// Mounts the disk of a machine's volumes. The mount ends when the machine is powered off.
    pub fn mount_disk(&self, index: usize) -> Result<()> {
        let (machine, disk) = (self.machine(index), self.disk(index));
        run_within(machine.inside("mount").arg("--bind").arg(disk).arg(machine.data().join("volumes")), PATIENCE)?
            .ok()?;
        Ok(())
    }

    pub fn power_off(&mut self, index: usize, outage: Outage) -> Result<()> {
        if outage == Outage::Shutdown {
            self.machine(index).start_in_vain(&["--stop-tasks"], PATIENCE)?.ok()?;
            self.lab.machine_mut(index).stop(PATIENCE)?;
        }
        self.lab.die(index)?;
        if outage == Outage::DamagedLedger {
            let ledger = self.machine(index).data().join("ledger.redb");
            fs::write(&ledger, vec![0x55; ledger.metadata()?.len() as usize])?;
        }
        Ok(())
    }

    pub fn boot(&mut self, index: usize, has_disk: bool) -> Result<()> {
        self.lab.boot(index)?;
        if has_disk {
            self.mount_disk(index)?;
        }
        self.lab.machine_mut(index).start(&[])?;
        Ok(())
    }
}

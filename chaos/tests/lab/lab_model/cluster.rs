//! Three machines whose volumes are on disks of their own, and the files that commands take.

use std::fs;
use std::path::PathBuf;

use anyhow::{Result, ensure};
use rialto_chaos::netns::{Lab, Machine, Output, run_within};
use rialto_protocol::api::{VolumeRow, Volumes};
use serde_json::{Value, json};

use super::checks::PATIENCE;
use super::image::TAG;
use super::model::Spec;
use super::steps::Outage;

pub const MACHINES: usize = 3;
pub const APP: &str = "shop";
/// The exit code of a command whose timeout has expired.
const TIMED_OUT: i32 = 6;

/// The name of a replica's volume.
pub fn volume_name(slot: u32) -> String {
    format!("{APP}/data-{slot}")
}

pub struct Cluster {
    pub lab: Lab,
}

impl Cluster {
    pub fn new() -> Result<Self> {
        let mut cluster = Self { lab: Lab::new(MACHINES)? };
        let journal = format!("bind={}", cluster.path("journal").display());
        // The rules under test do not concern the task network, which would take much of the CPU time.
        cluster.lab.set_flags(&["--task-range", "none", "--dns", "none", "--allow", &journal]);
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

    /// Runs `rialto`. It is an error if the command waits until a timeout.
    pub fn cli(&self, at: usize, arguments: &[&str]) -> Result<Output> {
        let output = run_within(&mut self.machine(at).cli_command(arguments), PATIENCE)?;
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
        json!({
            "name": APP,
            "services": {
                "db": service("db", spec.db, &[&journal, "data:/data"]),
                "web": web,
            },
            "volumes": {"data": {"x-rialto": {"per_replica": true}}},
            "secrets": {"key": {"file": self.path("key")}},
        })
    }

    /// The copy of a replica's volume that its tasks use, as a peer lists it.
    pub fn volume(&self, at: usize, slot: u32) -> Result<VolumeRow> {
        let mut rows = self.machine(at).api::<Volumes>("/v1/volumes")?.volumes;
        rows.retain(|row| row.name == volume_name(slot) && row.state != "given up");
        ensure!(rows.len() == 1, "m{} lists {rows:?} for {}", at + 1, volume_name(slot));
        Ok(rows.remove(0))
    }

    /// Reads the records of a volume from its machine's disk.
    pub fn stored_records(&self, volume: &VolumeRow) -> String {
        let file = self.lab.index_of(&volume.machine).map(|at| self.disk(at).join(&volume.id).join("data/records"));
        file.and_then(|file| fs::read_to_string(file).ok()).unwrap_or_default()
    }

    fn disk(&self, index: usize) -> PathBuf {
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

//! Finds the machine's GPUs in its CDI specifications, and gives tasks the GPUs that their claims name.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use rialto_data::model::constraint::GPU_MODEL;
use rialto_data::model::gpus::GPU_UUID;
use rialto_data::model::resources::{GPU_PREFIX, GPUS_MAX};

use super::Registry;
use crate::dir::Plan;

/// The kind whose GPUs get the first numbers on a machine with several vendors.
const NVIDIA: &str = "nvidia.com/gpu";
/// NVIDIA's driver has a directory for each GPU here.
const NVIDIA_DRIVER: &str = "/proc/driver/nvidia/gpus";

/// The GPUs that the CDI specifications described when the peer started.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CdiGpus {
    directories: Vec<PathBuf>,
    /// The kind and the name of each GPU, by its number on this machine.
    devices: BTreeMap<usize, (String, String)>,
    /// The labels with the model and the UUIDs, as far as they are known.
    labels: BTreeMap<String, String>,
    warnings: Vec<String>,
}

impl CdiGpus {
    /// Reads the specifications in these directories.
    #[doc(hidden)]
    pub fn detect(directories: &[PathBuf]) -> Self {
        Self::of(directories, Path::new(NVIDIA_DRIVER))
    }

    fn of(directories: &[PathBuf], driver: &Path) -> Self {
        let registry = Registry::read(directories);
        let mut found =
            Self { directories: directories.to_vec(), warnings: registry.errors.clone(), ..Self::default() };
        // A partition of a GPU is not offered, and `all` counts only where nothing else is listed.
        let is_whole = |name: &str| !name.contains(':') && !name.to_ascii_lowercase().starts_with("mig");
        let mut listed: Vec<_> =
            registry.devices.iter().filter(|((kind, name), _)| kind.ends_with("/gpu") && is_whole(name)).collect();
        if registry.devices.keys().any(|(kind, name)| kind.ends_with("/gpu") && name != "all") {
            listed.retain(|((_, name), _)| name != "all");
        }
        listed.sort_by_key(|&((kind, name), _)| (kind != NVIDIA, kind, name.parse::<usize>().unwrap_or(usize::MAX)));
        // A specification lists each GPU under several names, with the same device files.
        let mut numbers: BTreeMap<BTreeSet<(&str, &str)>, usize> = BTreeMap::new();
        for (key, at) in listed {
            let (kind, name) = key;
            let mut files = registry.device(*at).container_edits.device_files();
            if files.is_empty() {
                files.insert((kind.as_str(), name.as_str()));
            }
            let next = found.devices.last_key_value().map_or(0, |(last, _)| last + 1);
            let number = *numbers.entry(files).or_insert(name.parse::<usize>().unwrap_or(0).max(next));
            if number >= GPUS_MAX {
                continue;
            }
            found.devices.entry(number).or_insert_with(|| key.clone());
            if name.starts_with("GPU-") {
                found.labels.insert(format!("{GPU_UUID}{number}"), name.clone());
            }
        }
        let models = nvidia_models(driver);
        if let Some(model) = models.first().filter(|_| models.len() == 1 && !found.devices.is_empty()) {
            found.labels.insert(GPU_MODEL.into(), model.clone());
        }
        if !models.is_empty() && found.devices.is_empty() {
            found.warnings.push(
                "this machine has NVIDIA GPUs but no CDI specification, so tasks get no driver; run `nvidia-ctk cdi \
                 generate --output=/etc/cdi/nvidia.yaml` and restart rialtod"
                    .into(),
            );
        }
        found
    }

    /// The numbers of the GPUs.
    #[doc(hidden)]
    pub fn numbers(&self) -> impl Iterator<Item = usize> {
        self.devices.keys().copied()
    }

    /// The machine labels that describe the GPUs.
    #[doc(hidden)]
    pub fn labels(&self) -> &BTreeMap<String, String> {
        &self.labels
    }

    /// What keeps GPUs from working, one sentence each.
    #[doc(hidden)]
    pub fn warnings(&self) -> &[String] {
        &self.warnings
    }

    /// Adds the GPUs in `takes` to the plan of the task with the directory `dir`. It reads the specifications again,
    /// because a driver update renames the libraries.
    #[doc(hidden)]
    pub fn add_to(&self, plan: &mut Plan, takes: &BTreeMap<String, u64>, dir: &Path) -> io::Result<()> {
        let numbers = takes.keys().filter_map(|name| name.strip_prefix(GPU_PREFIX)?.parse::<usize>().ok());
        let devices: Vec<_> = numbers.filter_map(|number| self.devices.get(&number)).collect();
        if devices.is_empty() {
            return Ok(());
        }
        let registry = Registry::read(&self.directories);
        let edits = registry.edits(devices.into_iter()).map_err(io::Error::other)?;
        edits.into_iter().try_for_each(|edits| edits.apply(plan, dir)).map_err(|error| {
            io::Error::other(format!("cannot apply the CDI specification of the task's GPUs: {error}"))
        })
    }
}

/// Returns the distinct models that NVIDIA's driver reports, such as `a100-sxm4-40gb`.
fn nvidia_models(driver: &Path) -> BTreeSet<String> {
    let model = |gpu: fs::DirEntry| {
        let text = fs::read_to_string(gpu.path().join("information")).ok()?.to_ascii_lowercase();
        let name = text.lines().find_map(|line| line.strip_prefix("model:"))?;
        let words = name.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !matches!(*word, "" | "nvidia"));
        Some(words.collect::<Vec<_>>().join("-")).filter(|model| !model.is_empty())
    };
    fs::read_dir(driver).into_iter().flatten().flatten().filter_map(model).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_gpu_is_found_once_whatever_its_names() {
        let dir = tempfile::tempdir().unwrap();
        let (specs, driver) = ([dir.path().to_owned()], dir.path().join("driver"));
        fs::create_dir_all(driver.join("0000:01:00.0")).unwrap();
        fs::write(driver.join("0000:01:00.0/information"), "Model: \t\t NVIDIA A100-SXM4-40GB\nIRQ: 9\n").unwrap();
        assert!(CdiGpus::of(&specs, &driver).warnings[0].contains("nvidia-ctk cdi generate"));

        let write = |file: &str, kind: &str, devices: &[(&str, &str)]| {
            let device = |(name, path): &(&str, &str)| serde_json::json!({"name": name, "containerEdits": {"deviceNodes": [{"path": path}]}});
            let devices: Vec<_> = devices.iter().map(device).collect();
            fs::write(dir.path().join(file), serde_json::json!({"kind": kind, "devices": devices}).to_string())
                .unwrap();
        };
        let names = [("0:0", "/dev/cap"), ("1", "/dev/n1"), ("2", "/dev/n2"), ("GPU-b", "/dev/n2"), ("all", "/dev/n")];
        write("nvidia.yaml", NVIDIA, &names);
        write("amd.json", "amd.com/gpu", &[("0", "/dev/dri/card0")]);
        write("fpga.json", "example.com/fpga", &[("0", "/dev/fpga0")]);
        fs::write(dir.path().join("broken.yaml"), "kind: [").unwrap();
        let found = CdiGpus::of(&specs, &driver);
        let devices: Vec<String> = found.devices.iter().map(|(n, (kind, name))| format!("{n} {kind}={name}")).collect();
        assert_eq!(devices, ["1 nvidia.com/gpu=1", "2 nvidia.com/gpu=2", "3 amd.com/gpu=0"]);
        let labels: Vec<String> = found.labels.iter().map(|(name, value)| format!("{name}={value}")).collect();
        assert_eq!(labels, ["gpu_spec=a100-sxm4-40gb", "gpu_uuid.2=GPU-b"]);
        assert!(matches!(&found.warnings[..], [warning] if warning.contains("broken.yaml")), "{:?}", found.warnings);
    }
}

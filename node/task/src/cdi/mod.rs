//! Reads specifications of the Container Device Interface (CDI), in which a vendor's tool describes what a container
//! needs to use a device: device files, driver libraries, variables and hooks.
//!
//! `gpus` finds the machine's GPUs in them, and `edits` adds a device to a task's plan.

mod edits;
mod gpus;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};

use serde::Deserialize;

use edits::Edits;
pub use edits::{Hook, Mount, RuntimeEdits, Stage};
pub use gpus::CdiGpus;

/// The directories of specifications. A later one overrides the devices of an earlier one.
pub const CDI_DIRECTORIES: [&str; 2] = ["/etc/cdi", "/var/run/cdi"];
/// The size limit of one specification.
const FILE_BYTES_MAX: u64 = 4 << 20;

/// One specification file. Unknown fields are ignored.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Specification {
    /// `VENDOR/CLASS`, such as `nvidia.com/gpu`.
    kind: String,
    devices: Vec<Device>,
    /// The edits that apply once if a container has any of the devices.
    #[serde(default)]
    container_edits: Edits,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Device {
    name: String,
    #[serde(default)]
    container_edits: Edits,
}

/// All specifications of the machine.
#[derive(Debug, Default)]
struct Registry {
    specifications: Vec<Specification>,
    /// The index of each device's specification and its index there, by kind and name.
    devices: BTreeMap<(String, String), (usize, usize)>,
    /// A message for each file that could not be read.
    errors: Vec<String>,
}

impl Registry {
    fn read(directories: &[PathBuf]) -> Self {
        let mut registry = Self::default();
        for directory in directories {
            let mut files: Vec<PathBuf> =
                fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path()).collect();
            files.retain(|file| file.extension().is_some_and(|extension| extension == "json" || extension == "yaml"));
            files.sort();
            for file in files {
                match parse(&file) {
                    Ok(specification) => registry.add(specification),
                    Err(error) => {
                        registry.errors.push(format!("cannot read the CDI specification {}: {error}", file.display()))
                    }
                }
            }
        }
        registry
    }

    fn add(&mut self, specification: Specification) {
        for (index, device) in specification.devices.iter().enumerate() {
            self.devices.insert((specification.kind.clone(), device.name.clone()), (self.specifications.len(), index));
        }
        self.specifications.push(specification);
    }

    fn device(&self, (specification, device): (usize, usize)) -> &Device {
        &self.specifications[specification].devices[device]
    }

    /// Returns the edits for the devices with these kinds and names, after those of their specifications.
    fn edits<'a>(&self, devices: impl Iterator<Item = &'a (String, String)>) -> Result<Vec<&Edits>, String> {
        let (mut edits, mut applied) = (Vec::new(), Vec::new());
        for key in devices {
            let Some(&(specification, device)) = self.devices.get(key) else {
                let cause = self.errors.first().map_or("generate the specification again", String::as_str);
                return Err(format!(
                    "no CDI specification on this machine has the device {}={}; {cause}",
                    key.0, key.1
                ));
            };
            if !applied.contains(&specification) {
                applied.push(specification);
                edits.push(&self.specifications[specification].container_edits);
            }
            edits.push(&self.device((specification, device)).container_edits);
        }
        Ok(edits)
    }
}

fn parse(file: &Path) -> Result<Specification, String> {
    let mut text = String::new();
    let read = File::open(file).and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_string(&mut text));
    if read.map_err(|error| error.to_string())? as u64 > FILE_BYTES_MAX {
        return Err(format!("the file is larger than {} MiB", FILE_BYTES_MAX >> 20));
    }
    if file.extension().is_some_and(|extension| extension == "json") {
        serde_json::from_str(&text).map_err(|error| error.to_string())
    } else {
        // The later lines of the error show the source.
        serde_saphyr::from_str(&text).map_err(|error| error.to_string().lines().next().unwrap_or_default().to_string())
    }
}

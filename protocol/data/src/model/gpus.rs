//! Requests for particular GPUs of a machine: all of them, or those with given numbers or UUIDs.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::resources::{GPU_PREFIX, GPUS_MAX, Resources};

/// The thousandths that a task reserves of each selected GPU, unless it reserves `gpu_milli` itself. Docker lets
/// containers share such GPUs.
pub const SELECTED_SHARE: u64 = 100;
/// The prefix of the machine labels that hold the UUIDs of GPUs. The GPU's number follows it.
pub const GPU_UUID: &str = "gpu_uuid.";
/// The maximum length of a GPU's ID, in bytes.
const ID_BYTES_MAX: usize = 128;

/// The GPUs that a task uses on its machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum GpuSelection {
    /// Every GPU. The machine must have at least one.
    All,
    /// The GPUs with these numbers or UUIDs. The machine must have them all.
    Ids(Vec<String>),
}

impl GpuSelection {
    /// Parses a list of numbers, UUIDs or CDI names such as `nvidia.com/gpu=0`. The ID `all` selects every GPU.
    ///
    /// # Errors
    ///
    /// Returns a message that describes a valid list.
    pub fn of<'a>(ids: impl IntoIterator<Item = &'a str>) -> Result<Self, String> {
        let short = |id: &'a str| id.split_once("/gpu=").map_or(id, |(_, name)| name).trim().to_string();
        let ids: Vec<String> = ids.into_iter().map(short).collect();
        let selection = if ids.iter().any(|id| id == "all") { Self::All } else { Self::Ids(ids) };
        selection.fault().map_or(Ok(selection), Err)
    }

    /// Returns an error message if the selection is invalid.
    pub(crate) fn fault(&self) -> Option<String> {
        let Self::Ids(ids) = self else { return None };
        let is_id = |id: &&String| {
            (1..=ID_BYTES_MAX).contains(&id.len()) && id.chars().all(|c| c.is_ascii_alphanumeric() || c == '-')
        };
        if let Some(id) = ids.iter().find(|id| !is_id(id)) {
            let shown: String = id.escape_debug().take(70).collect();
            return Some(format!("invalid GPU '{shown}'; use the number or the UUID of a whole GPU"));
        }
        (!(1..=GPUS_MAX).contains(&ids.len())).then(|| format!("list 1 to {GPUS_MAX} GPUs"))
    }

    /// The dimensions of the selected GPUs on a machine, or the ID that the machine lacks.
    #[doc(hidden)]
    pub fn on(&self, capacity: &Resources, labels: &BTreeMap<String, String>) -> Result<Vec<String>, String> {
        let Self::Ids(ids) = self else {
            return Ok(capacity.gpus(&Resources::default()).map(|(name, _)| name.to_string()).collect());
        };
        let find = |id: &String| {
            let mut labelled = labels.iter().filter(|(_, uuid)| uuid.eq_ignore_ascii_case(id));
            let number = labelled.find_map(|(label, _)| label.strip_prefix(GPU_UUID)).unwrap_or(id);
            Some(format!("{GPU_PREFIX}{number}")).filter(|name| capacity.get(name) > 0).ok_or_else(|| id.clone())
        };
        ids.iter().map(find).collect()
    }
}

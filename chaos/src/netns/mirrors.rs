//! Observes block volumes for the demo, the benchmarks and the tests.

use std::fs::File;
use std::time::Duration;

use rialto_protocol::api::{MIRROR_HEALTHY, MirrorStatus, VolumeList};

use super::{Machine, Result, until};

/// Checks that this host has the devices that block volumes need.
///
/// # Errors
///
/// Returns the reason for skipping them.
pub fn can_mirror() -> std::result::Result<(), String> {
    ["/dev/fuse", "/dev/loop-control"].into_iter().try_for_each(|device| {
        let opened = File::options().read(true).write(true).open(device);
        opened.map(drop).map_err(|error| format!("block volumes need {device}: {error}"))
    })
}

impl Machine {
    /// Waits until this machine sees the block volume `name` in a state that `is_expected` accepts.
    pub fn mirror_until(
        &self,
        name: &str,
        limit: Duration,
        is_expected: impl Fn(&MirrorStatus) -> bool,
    ) -> Result<MirrorStatus> {
        let probe = || {
            let volumes = self.api::<VolumeList>("/v1/volumes").map_err(|error| error.to_string())?.volumes;
            let mut named = volumes.iter().filter(|volume| volume.row.name == name);
            match named.find_map(|volume| volume.mirror.as_ref()) {
                Some(mirror) if is_expected(mirror) => Ok(mirror.clone()),
                _ => Err(format!("{volumes:?}")),
            }
        };
        Ok(until(&format!("the copies of volume {name}"), limit, probe)?.0)
    }

    /// Waits until all copies of the block volume `name` are in sync. The primary is the first of them.
    pub fn healthy_mirror(&self, name: &str, limit: Duration) -> Result<MirrorStatus> {
        self.mirror_until(name, limit, |mirror| mirror.state == MIRROR_HEALTHY)
    }
}

//! Finds the shims whose daemon ended before it had opened their start gate.
//!
//! Such a shim is alive at first. It then removes its task's directory and exits, so that the task can start again. If a
//! quick restart reported that task as started, the shim's exit would fail it.

use std::time::Duration;

use rialto_node_task::dir::TaskDir;
use tokio::time::{Instant, sleep};

/// How long a daemon waits for all its starting shims to reach their gates.
pub(super) const WAIT: Duration = Duration::from_secs(10);
const POLL: Duration = Duration::from_millis(10);

/// Waits until a starting shim has passed its gate or given up. Returns whether it has removed its directory.
pub(super) async fn gives_up(dir: &TaskDir, deadline: Instant) -> bool {
    while dir.path().exists() {
        let has_passed = dir.read_shim_info().is_ok_and(|shim_info| shim_info.init.is_some());
        if has_passed || dir.read_exit().is_ok() || Instant::now() >= deadline {
            return false;
        }
        sleep(POLL).await;
    }
    true
}

#[cfg(test)]
mod tests {
    use rialto_node_base::sys::process::Process;
    use rialto_node_task::dir::{ShimInfo, VERSION};

    use super::*;

    #[tokio::test]
    async fn only_a_shim_that_removes_its_directory_has_given_up() {
        let data = tempfile::tempdir().unwrap();
        let (dir, never) = (TaskDir::at(data.path().join("task")), Instant::now() + Duration::from_secs(3_600));
        dir.create().unwrap();
        let shim = Process { pid: 1, start_time: 0 };
        let write = |init| {
            let shim_info = ShimInfo { version: VERSION, boot_id: String::new(), shim, init, started_at: None };
            dir.write_shim_info(&shim_info).unwrap();
        };
        write(Some(shim));
        assert!(!gives_up(&dir, never).await, "the shim has created a container");
        write(None);
        assert!(!gives_up(&dir, Instant::now()).await, "the shim is stuck");
        let remove_later = async {
            sleep(POLL * 3).await;
            dir.remove().unwrap();
        };
        assert!(tokio::join!(gives_up(&dir, never), remove_later).0);
    }
}

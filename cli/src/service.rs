//! Asks systemd why the peer of this machine has no socket.

use std::path::Path;
use std::process::Command;

use rialto_client::Tried;

const SOCKET: &str = "/run/rialto/rialto.sock";

/// Returns the service's own explanation, if the CLI has tried its socket and its peer waits for something.
pub fn waiting_reason(tried: &[Tried]) -> Option<String> {
    if !tried.iter().any(|tried| tried.endpoint == SOCKET) || !Path::new("/run/systemd/system").exists() {
        return None;
    }
    let arguments = ["show", "--property=ActiveState,StatusText", "rialtod.service"];
    reason_in(&String::from_utf8_lossy(&Command::new("systemctl").args(arguments).output().ok()?.stdout))
}

fn reason_in(properties: &str) -> Option<String> {
    // A stopped unit keeps its last status.
    let is_active = properties.lines().any(|line| line == "ActiveState=active");
    let status = properties.lines().find_map(|line| line.strip_prefix("StatusText="))?;
    (is_active && status.starts_with("waiting for ")).then(|| format!("the peer is {status}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_running_service_explains_its_wait() {
        let shown = |state: &str, status: &str| reason_in(&format!("StatusText={status}\nActiveState={state}\n"));
        assert_eq!(shown("active", "waiting for a disk").as_deref(), Some("the peer is waiting for a disk"));
        assert_eq!(shown("inactive", "waiting for a disk"), None);
        assert_eq!(shown("active", ""), None);
    }
}

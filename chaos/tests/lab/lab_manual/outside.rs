//! The tutorial's host outside the cluster, which stores the backups and receives the notifications.

use std::fs;
use std::path::Path;
use std::process::{Child, Stdio};

use rialto_chaos::netns::{Lab, run, run_within, until};

use crate::TIMEOUT;
use crate::lab_notify::Receiver;

/// The index of that host in the lab.
pub const OUTSIDE: usize = 3;

/// Its servers, which end when this is dropped.
pub struct Outside {
    sshd: Child,
    pub receiver: Receiver,
}

impl Outside {
    /// Starts an sshd on port 22 that lets the account `backup` write to `/srv`, with the tutorial's key.
    pub fn start(lab: &Lab, sshd: &Path) -> Self {
        let machine = lab.machine(OUTSIDE);
        let files = lab.folder().join("srv");
        let host_key = lab.folder().join("host-key").display().to_string();
        fs::create_dir(&files).unwrap();
        run("ssh-keygen", &["-q", "-t", "ed25519", "-N", "", "-f", &host_key]).unwrap();
        // Both changes apply only to the namespaces of this machine.
        let prepare = r#"mount --bind "$0" /srv; echo 22 >/proc/sys/net/ipv4/ip_unprivileged_port_start"#;
        run_within(machine.inside("sh").args(["-ec", prepare]).arg(&files), TIMEOUT).unwrap().ok().unwrap();
        // An sshd that is not root needs no account and no directory of its own.
        let mut command = machine.inside("unshare");
        command.args(["--map-user=backup", "--map-group=backup"]).arg(sshd);
        command.args(["-D", "-f", "/dev/null", "-h", &host_key, "-oStrictModes=no", "-oPidFile=none"]);
        command.args(["-o", "Subsystem sftp internal-sftp"]);
        command.arg(format!("-oAuthorizedKeysFile={}/notes/backup-key.pub", lab.folder().display()));
        let sshd = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        let outside = Self { sshd, receiver: Receiver::start(lab, OUTSIDE) };
        let listens = || {
            let scanned = run_within(machine.inside("ssh-keyscan").arg(machine.address().to_string()), TIMEOUT);
            scanned.and_then(|output| output.ok()).map_err(|error| error.to_string())
        };
        let (keys, _) = until("sshd", TIMEOUT, listens).unwrap();

        // The reader's first login, which `ssh-copy-id` makes, leaves this file.
        fs::create_dir_all(lab.folder().join(".ssh")).unwrap();
        fs::write(lab.folder().join(".ssh/known_hosts"), keys.stdout).unwrap();
        outside
    }
}

impl Drop for Outside {
    fn drop(&mut self) {
        let _ = (self.sshd.kill(), self.sshd.wait());
    }
}

//! An SFTP server that restic can use as a target.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};

use super::{Lab, LabError, Machine, Result, run};

const PORT: &str = "2222";

/// An sshd, which ends when this is dropped.
pub struct SftpServer {
    directory: PathBuf,
    address: String,
    process: Child,
}

impl SftpServer {
    pub fn start(lab: &Lab, machine: &Machine, sshd: &Path) -> Result<Self> {
        let directory = lab.folder().join(format!("sftp-{}", machine.name()));
        fs::create_dir(&directory).map_err(LabError::io("creating the directory of sshd"))?;
        let at = |name: &str| directory.join(name).display().to_string();
        for key in ["host", "user"] {
            run("ssh-keygen", &["-q", "-t", "ed25519", "-N", "", "-f", &at(key)])?;
        }
        // An sshd that is not root needs no account and no directory of its own.
        let mut command = machine.inside("unshare");
        command.args(["--map-user=65534", "--map-group=65534"]).arg(sshd);
        command.args(["-D", "-f", "/dev/null", "-p", PORT, "-h", &at("host"), "-oStrictModes=no", "-oPidFile=none"]);
        command.args(["-o", "Subsystem sftp internal-sftp"]).arg(format!("-oAuthorizedKeysFile={}", at("user.pub")));
        let process =
            command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().map_err(LabError::io("starting sshd"))?;
        Ok(Self { directory, address: machine.address().to_string(), process })
    }

    /// The directory that [`SftpServer::target`] names.
    pub fn files(&self) -> PathBuf {
        self.directory.join("files")
    }

    pub fn target(&self) -> String {
        format!("sftp://nobody@{}:{PORT}/{}", self.address, self.files().display())
    }

    /// The lines of a backup secret that give access to the server.
    pub fn credentials(&self) -> Result<String> {
        let read = |name: &str| fs::read_to_string(self.directory.join(name)).map_err(LabError::io("reading a key"));
        let host = format!("[{}]:{PORT} {}", self.address, read("host.pub")?);
        Ok(format!("SSH_PRIVATE_KEY='{}'\nSSH_KNOWN_HOSTS='{host}'\n", read("user")?))
    }

    /// The value of `--option` with which restic reaches the server without Rialto.
    pub fn restic_option(&self) -> String {
        let key = self.directory.join("user");
        let trust = "-F /dev/null -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null";
        format!("sftp.command=ssh {trust} -i {} -p {PORT} nobody@{} -s sftp", key.display(), self.address)
    }
}

impl Drop for SftpServer {
    fn drop(&mut self) {
        let _ = (self.process.kill(), self.process.wait());
    }
}

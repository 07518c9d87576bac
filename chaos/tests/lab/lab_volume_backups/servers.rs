//! An S3 server and an SFTP server on a machine outside the cluster.

use std::fs;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use rialto_chaos::netns::{Lab, Machine, SftpServer, run_within, until};

use super::PASSWORD;
use crate::{TIMEOUT, tool};

const ACCESS_KEY: &str = "GK0123456789abcdef01234567";
const SECRET_KEY: &str = "00112233445566778899aabbccddeeff00112233445566778899aabbccddeeff";

/// Garage and sshd. They end when this is dropped.
pub struct Servers {
    garage: Child,
    _sshd: SftpServer,
    pub s3: String,
    pub sftp: String,
    /// The directory that `sftp` names.
    pub sftp_directory: String,
    /// The secret for both.
    pub secret: String,
}

impl Servers {
    /// Reports a skip if a server is not installed.
    pub fn start(lab: &Lab, machine: &Machine) -> Option<Self> {
        let (garage, sshd, address) = (tool("garage")?, tool("sshd")?, machine.address());
        let directory = lab.folder().join("servers");
        fs::create_dir(&directory).unwrap();
        let at = |name: &str| directory.join(name).display().to_string();
        let settings = format!(
            "metadata_dir = '{}'\ndata_dir = '{}'\ndb_engine = 'sqlite'\nreplication_factor = 1\n\
             rpc_bind_addr = '127.0.0.1:3901'\nrpc_public_addr = '127.0.0.1:3901'\nrpc_secret = '{SECRET_KEY}'\n\
             [s3_api]\ns3_region = 'garage'\napi_bind_addr = '{address}:3900'\n",
            at("meta"),
            at("data")
        );
        fs::write(at("garage.toml"), settings).unwrap();
        let sftp = SftpServer::start(lab, machine, &sshd).unwrap();
        let mut server = machine.inside(&garage);
        server.args(["-c", &at("garage.toml"), "server"]).stdout(Stdio::null()).stderr(Stdio::null());
        let servers = Self {
            garage: server.spawn().unwrap(),
            s3: format!("s3:http://{address}:3900/backups/cluster"),
            sftp: sftp.target(),
            sftp_directory: sftp.files().display().to_string(),
            secret: format!(
                "RESTIC_PASSWORD='{PASSWORD}'\nAWS_ACCESS_KEY_ID={ACCESS_KEY}\nAWS_SECRET_ACCESS_KEY={SECRET_KEY}\n\
                 AWS_DEFAULT_REGION=garage\n{}",
                sftp.credentials().unwrap()
            ),
            _sshd: sftp,
        };
        create_bucket(machine, &garage, &at("garage.toml"));
        Some(servers)
    }

    /// Gives a restic command the keys of the bucket.
    pub fn with_keys(command: &mut Command) -> &mut Command {
        command.envs([("AWS_ACCESS_KEY_ID", ACCESS_KEY), ("AWS_SECRET_ACCESS_KEY", SECRET_KEY)])
    }
}

fn create_bucket(machine: &Machine, garage: &Path, settings: &str) {
    let ask = |words: &str| {
        let output = run_within(machine.inside(garage).args(["-c", settings]).args(words.split(' ')), TIMEOUT);
        output.and_then(|output| output.ok()).map(|output| output.stdout).map_err(|error| error.to_string())
    };
    until("Garage", 2 * TIMEOUT, || ask("status")).unwrap();
    let node = ask("node id -q").unwrap();
    for words in [
        format!("layout assign -z a -c 1G {}", node.split('@').next().unwrap()),
        "layout apply --version 1".into(),
        "bucket create backups".into(),
        format!("key import --yes -n test {ACCESS_KEY} {SECRET_KEY}"),
        format!("bucket allow --read --write backups --key {ACCESS_KEY}"),
    ] {
        ask(&words).unwrap();
    }
}

impl Drop for Servers {
    fn drop(&mut self) {
        let _ = (self.garage.kill(), self.garage.wait());
    }
}

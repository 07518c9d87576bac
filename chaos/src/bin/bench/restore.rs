//! Compares the restore of a volume with many small files with `restic restore`, from an SFTP server 30 ms away.

use std::fs::{self, File};
use std::io::Read;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rialto_chaos::netns::{Lab, Machine, SftpServer, run_within, until};
use rialto_protocol::api::VolumeRow;

use crate::find_program;
use crate::results::{Results, Target};

const TIMEOUT: Duration = Duration::from_secs(1_800);
const ROUND_TRIP: Duration = Duration::from_millis(30);
const DIRECTORIES: usize = 200;
const FILES_PER_DIRECTORY: usize = 100;
const FILE_BYTES: usize = 4_096;
const PASSWORD: &str = "correct horse battery";
const APP: &str =
    "services: {web: {image: host, command: [sleep, '86400'], stop_grace_period: 0s, volumes: ['data:/data']}}
secrets: {key: {external: true}}
volumes: {data: {x-rialto: {backup: {to: 'TARGET', secret: key, schedule: '0 0 29 2 *'}}}}";

/// The lab's first machine runs the peer, and its second one the server.
pub fn measure(results: &mut Results, mut lab: Lab, rounds: usize) -> Result<()> {
    let [Some(restic), Some(sshd)] = ["restic", "sshd"].map(find_program) else {
        println!("skipped the part restore: it needs restic and sshd; run scripts/setup bench");
        return Ok(());
    };
    ensure!(lab.machine(0).inside("mount").arg("--bind").arg(&restic).arg("/usr/bin/restic").status()?.success());
    lab.found_with(1)?;
    let server = SftpServer::start(&lab, lab.machine(1), &sshd)?;
    back_up(&lab, &server)?;
    lab.internet().slow_down(ROUND_TRIP, 0.0)?;

    let machine = lab.machine(0);
    let (mut alone, mut restores, mut ratios) = (Vec::new(), Vec::new(), Vec::new());
    for round in 0..rounds {
        let mut plain = machine.inside(&restic);
        plain.env("RESTIC_PASSWORD", PASSWORD).args(["--no-cache", "--option", &server.restic_option()]);
        plain.args(["--repo", &format!("{}/default/shop/data", server.target()), "restore", "latest", "--target"]);
        nix::unistd::sync();
        let plain = run_within(plain.arg(lab.folder().join(format!("plain-{round}"))), TIMEOUT)?.ok()?.took;
        nix::unistd::sync();
        let restore = format!("volume restore copy/data-{round} --from latest --from-volume shop/data");
        let restored = rialto(machine, &restore)?;
        alone.push(plain.as_secs_f64());
        restores.push(restored.as_secs_f64());
        ratios.push(restored.as_secs_f64() / plain.as_secs_f64());
    }
    results.add("restic restore, 20,000 files at 30 ms", "s", alone, Target::None);
    results.add("volume restore, 20,000 files at 30 ms", "s", restores, Target::None);
    results.add("the restore's time over that of restic", "×", ratios, Target::AtMost(2.0));
    Ok(())
}

/// Runs a command that must succeed, and returns its duration.
fn rialto(machine: &Machine, line: &str) -> Result<Duration> {
    Ok(run_within(&mut machine.cli_command(&line.split(' ').collect::<Vec<_>>()), TIMEOUT)?.ok()?.took)
}

/// Deploys the app `shop`, fills its volume and backs it up.
fn back_up(lab: &Lab, server: &SftpServer) -> Result<()> {
    let machine = lab.machine(0);
    let secret = lab.folder().join("backup.env");
    fs::write(&secret, format!("RESTIC_PASSWORD='{PASSWORD}'\n{}", server.credentials()?))?;
    rialto(machine, &format!("secret set key {}", secret.display()))?;
    let file = lab.folder().join("compose.yaml");
    fs::write(&file, APP.replace("TARGET", &server.target()))?;
    rialto(machine, &format!("deploy --app shop -f {}", file.display()))?;
    let volume: VolumeRow = machine.json(&["volume", "inspect", "shop/data"])?;
    fill(Path::new(&volume.path.context("no path")?))?;
    until("a backup", TIMEOUT, || rialto(machine, "volume backup shop/data --now").map_err(|error| error.to_string()))?;
    Ok(())
}

fn fill(data: &Path) -> Result<()> {
    let mut random = File::open("/dev/urandom")?;
    let mut content = [0; FILE_BYTES];
    for directory in (0..DIRECTORIES).map(|number| data.join(number.to_string())) {
        fs::create_dir(&directory)?;
        for number in 0..FILES_PER_DIRECTORY {
            random.read_exact(&mut content)?;
            fs::write(directory.join(number.to_string()), content)?;
        }
    }
    Ok(())
}

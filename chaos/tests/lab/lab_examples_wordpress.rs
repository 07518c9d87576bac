//! Runs the commands of the WordPress example's README, uploads a picture in Chromium, and then loses each machine and
//! all disks.

use std::fs;
use std::path::Path;
use std::thread::sleep;
use std::time::Duration;

use rialto_chaos::netns::{Lab, Machine, can_mirror, example, run_within, until};
use rialto_protocol::api::BACKUP_PASSPHRASE_VARIABLE;

use crate::lab_notify::Receiver;
use crate::lab_recovery::{PASSPHRASE, lose_all_and_restore};
use crate::{images, require_lab};

const PEERS: usize = 3;
/// The machine after the peers takes the restore, and this one is the user's.
const LAPTOP: usize = PEERS + 1;
const PATIENCE: Duration = Duration::from_secs(480);

/// Runs a step of `wordpress.js`, once the site answers through a machine. Returns how long that took.
fn browse(lab: &Lab, action: &str, through: usize) -> Duration {
    let address = lab.machine(through).address().to_string();
    let answers = || {
        sleep(Duration::from_secs(1));
        let mut curl = lab.machine(LAPTOP).inside("curl");
        curl.args([
            "-fkm10",
            "--noproxy",
            "*",
            "--connect-to",
            &format!("::{address}"),
            "https://blog.test/wp-login.php",
        ]);
        run_within(&mut curl, PATIENCE).unwrap().ok().map_err(|error| error.to_string())
    };
    let (_, waited) = until("the site", PATIENCE, answers).unwrap();
    let node = rialto_test_support::browser_script("wordpress.js").unwrap();
    let mut script = lab.machine(LAPTOP).inside(node.get_program());
    script.args(node.get_args()).envs(node.get_envs().filter_map(|(name, value)| Some((name, value?))));
    script.args([action, &address]).env("HOME", lab.folder()).env("TMPDIR", lab.folder());
    run_within(&mut script, PATIENCE).unwrap().ok().unwrap();
    waited
}

fn wait_until_safe(machine: &Machine) {
    let is_safe = || {
        sleep(Duration::from_secs(3));
        let checked = run_within(&mut machine.cli_command(&["check", "blog"]), PATIENCE).unwrap();
        // The plain Compose file has the database's password in the environment of both services.
        let has_only_passwords = checked.stdout.matches("warning  plain_password").count() == 2
            && checked.stdout.ends_with("\n0 serious findings, 2 warnings\n");
        (checked.code == 0 && has_only_passwords).then_some(()).ok_or(checked.stdout)
    };
    until("no other finding", PATIENCE, is_safe).unwrap();
}

fn follow_readme(lab: &Lab, target: &str, webhook: &str) {
    let readme = fs::read_to_string(example("wordpress/README.md")).unwrap();
    let block = readme.split("```sh\n").nth(2).and_then(|rest| rest.split("```").next()).unwrap();
    let block = block.replace("/mnt/nas/backups", target).replace("https://alerts.example.com", webhook);
    assert_eq!(block.lines().count(), 5);
    fs::copy(example("wordpress/compose.yaml"), lab.folder().join("compose.yaml")).unwrap();
    let cli = lab.machine(0).cli_command(&[]);
    let path = format!("{}:/usr/bin:/bin", Path::new(cli.get_program()).parent().unwrap().display());
    // The last command has findings until the first backups end.
    for line in block.strip_suffix("rialto check blog\n").unwrap().lines() {
        let mut shell = lab.machine(LAPTOP).inside("env");
        shell.arg("--chdir").arg(lab.folder()).args([&format!("PATH={path}"), "sh", "-c", line]);
        shell.env("RIALTO_SOCKET", lab.machine(0).socket()).env(BACKUP_PASSPHRASE_VARIABLE, PASSPHRASE);
        println!("$ {line}\n{}", run_within(&mut shell, PATIENCE).unwrap().ok().unwrap().stderr);
    }
    wait_until_safe(lab.machine(0));
}

#[test]
#[ignore = "builds two images, and takes ten minutes"]
fn a_picture_survives_each_machine_and_the_loss_of_all_disks() {
    let Ok(()) = can_mirror().map_err(rialto_test_support::skip) else { return };
    if !require_lab() || rialto_test_support::browser_script("wordpress.js").is_none() {
        return;
    }
    let mut lab = Lab::new(LAPTOP + 1).unwrap();
    let target = lab.folder().join("backups").display().to_string();
    fs::create_dir(&target).unwrap();
    lab.set_flags(&["--allow", &format!("bind={target}/*")]);
    lab.found_with(PEERS).unwrap();
    if !images::import(&lab, &["wordpress", "mariadb"]) {
        return;
    }
    let receiver = Receiver::start(&lab, LAPTOP);
    follow_readme(&lab, &target, &receiver.url(lab.machine(LAPTOP)));
    browse(&lab, "upload", 0);

    for victim in 0..PEERS {
        let other = (victim + 1) % PEERS;
        lab.die(victim).unwrap();
        println!("without machine {victim}, the site answers after {:.1?}", browse(&lab, "view", other));
        let down = format!("machine {} is down", lab.machine(victim).name());
        let told = || receiver.messages().into_iter().find(|one| one.text.contains(&down)).ok_or_else(String::new);
        until("the message", PATIENCE, told).unwrap();
        lab.revive(victim).unwrap();
        lab.machine(other).sees(PEERS as u32, PATIENCE).unwrap();
        wait_until_safe(lab.machine(other));
    }
    receiver.messages().iter().for_each(|message| println!("message: {}", message.text));

    // This stands for the nightly backup.
    run_within(&mut lab.machine(0).cli_command(&["app", "backup", "blog"]), PATIENCE).unwrap().ok().unwrap();
    lose_all_and_restore(&mut lab, PEERS, &target);
    println!("after the restore, the site answers after {:.1?}", browse(&lab, "view", PEERS));
}

//! The release's own `rialto upgrade` installs the current program, while the cluster serves requests and writes.

use std::fs;
use std::process::Command;
use std::time::Duration;

use rialto_chaos::netns::{Binaries, Lab, run_within};
use rialto_compat::cluster::{self, TIMEOUT};
use rialto_test_support::require_program;

use crate::released_binaries;
use crate::shop::{Shop, VOLUME, running_tasks, wait_for_encrypted_paths};

/// The timeout of the whole upgrade, which copies a program without optimisation several times.
const UPGRADE_TIMEOUT: Duration = Duration::from_secs(600);
/// Writes the programs `old` and `new` without their symbols, and signs `new` with a new key.
const PREPARE: &str = r#"umask 022
strip -o old "$1"
strip -o new "$2"
ssh-keygen -q -t ed25519 -N '' -f key
ssh-keygen -q -Y sign -n rialto-package -f key new"#;

#[test]
#[ignore = "needs the released binaries in RIALTO_RELEASE_BIN; `make upgrade` runs it"]
fn the_released_upgrade_command_restarts_no_task_and_fails_no_request_or_write() {
    let released = released_binaries();
    if !Shop::can_run(&released) || !["ssh-keygen", "strip"].into_iter().all(require_program) {
        return;
    }
    let current = Binaries::find().unwrap();
    let mut shop = Shop::start(upgradable_machines(&released, &current));
    let tasks = running_tasks(shop.lab.machine(0));
    let epoch = shop.lab.machine(0).healthy_mirror(VOLUME, TIMEOUT).unwrap().epoch;
    shop.check("before the upgrade");

    let mut upgrade = shop.lab.machine(0).cli_command(&["upgrade", "new"]);
    let output = run_within(upgrade.current_dir(shop.lab.folder()), UPGRADE_TIMEOUT).unwrap().ok().unwrap();
    println!("{}{}", output.stderr, output.stdout);
    shop.check("during the upgrade");

    cluster::wait_until_formed(&shop.lab).unwrap();
    let new = fs::read(shop.lab.folder().join("new")).unwrap();
    for machine in &shop.lab.machines()[..3] {
        let running = fs::read(format!("/proc/{}/exe", machine.pid().unwrap())).unwrap();
        assert!(running == new, "{} does not run the new program", machine.name());
        wait_for_encrypted_paths(machine);
        assert_eq!(running_tasks(machine), tasks, "at {}", machine.name());
        assert_eq!(machine.healthy_mirror(VOLUME, TIMEOUT).unwrap().epoch, epoch);
    }
    shop.check("after the upgrade");
    shop.report();
}

/// Four machines. Each peer has its own file of the released program, and trusts the key that has signed `new`.
fn upgradable_machines(released: &Binaries, current: &Binaries) -> Lab {
    let mut lab = cluster::machines(4, released).unwrap();
    let mut prepare = Command::new("sh");
    prepare.current_dir(lab.folder()).args(["-ec", PREPARE, "-"]).args([&released.rialtod, &current.rialtod]);
    run_within(&mut prepare, UPGRADE_TIMEOUT).unwrap().ok().unwrap();
    let keys = lab.folder().join("key.pub");
    lab.set_flags(&["--upgrade-keys", &keys.to_string_lossy()]);
    for index in 0..3 {
        let rialtod = lab.machine(index).data().with_file_name("rialtod");
        fs::hard_link(lab.folder().join("old"), &rialtod).unwrap();
        lab.machine_mut(index).set_binaries(Binaries { rialtod, ..released.clone() });
    }
    lab
}

//! `rialto machine add` with stand-ins for ssh, apt-get, systemctl and the new machine's programs.
//! `chaos/package/machine-add` tests it with the real ones.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use rialto_chaos::netns::{run, run_within};

use crate::{TIMEOUT, cluster_of};

/// The service's state is in the files `active` and `enabled`.
const SYSTEMCTL: &str = r#"case "$*" in
  is-active*) test -e active ;;
  start*) touch active ;;
  stop*) rm -f active ;;
  'enable --now'*) touch active enabled ;;
  'disable --now'*) rm -f active enabled ;;
  *) exit 1 ;;
esac"#;
/// Like the package, it starts the service.
const APT_GET: &str = "cp bin/unjoinable bin/rialtod && touch active enabled && test ! -e apt-fails";
const UNJOINABLE: &str = r#"echo 'rialtod join'; test "$1" = --help"#;

#[test]
fn a_machine_that_cannot_join_runs_a_peer_only_if_it_did_before_and_a_member_gets_a_key() {
    if ["/usr/bin/rialtod", "/usr/local/bin/rialtod"].iter().any(|program| Path::new(program).exists()) {
        return rialto_test_support::skip("the new machine would see this host's rialtod");
    }
    let Some(lab) = cluster_of(1, 2) else { return };
    let (folder, new) = (lab.folder().join("new"), lab.machine(1));
    let (bin, package) = (folder.join("bin"), folder.join("package"));
    fs::create_dir_all(&bin).unwrap();
    let program = |name: &str, script: &str| {
        fs::write(bin.join(name), format!("#!/bin/sh\ncd {}\n{script}\n", folder.display())).unwrap();
        fs::set_permissions(bin.join(name), fs::Permissions::from_mode(0o755)).unwrap();
    };
    let enter: Vec<String> = new.inside("sh").get_args().map(|word| word.to_string_lossy().into()).collect();
    program("ssh", &format!("for last; do :; done; exec nsenter {} -c \"$last\"", enter.join(" ")));
    for (name, script) in [("systemctl", SYSTEMCTL), ("apt-get", APT_GET), ("unjoinable", UNJOINABLE), ("rialto", ":")]
    {
        program(name, script);
    }
    // These mounts exist only on the new machine.
    let mounts = r#"mount --bind "$0" /usr/local/sbin; mount -t tmpfs none /run; mkdir -p /run/systemd/system"#;
    run_within(new.inside("sh").args(["-ec", mounts]).arg(&bin), TIMEOUT).unwrap().ok().unwrap();

    fs::create_dir_all(package.join("DEBIAN")).unwrap();
    let architecture = run("dpkg", &["--print-architecture"]).unwrap().stdout;
    let control = format!("Package: rialto\nVersion: 0\nArchitecture: {architecture}Maintainer: -\nDescription: -\n");
    fs::write(package.join("DEBIAN/control"), control).unwrap();
    run("dpkg-deb", &["--nocheck", "--build", &package.to_string_lossy(), &format!("{}.deb", package.display())])
        .unwrap();

    // Returns whether the service is active, and whether it is enabled.
    let add_in_vain = |cause: &str| {
        let file = format!("{}.deb", package.display());
        let mut add = lab.machine(0).cli_command(&["machine", "add", "--package", &file, "root@new"]);
        let output = run_within(add.env("PATH", format!("{}:/usr/bin:/bin", bin.display())), TIMEOUT).unwrap();
        assert!(output.code == 1 && output.stderr.contains(cause), "{output:?}");
        ["active", "enabled"].map(|state| folder.join(state).exists())
    };
    fs::write(folder.join("apt-fails"), "").unwrap();
    assert_eq!(add_in_vain("cannot install"), [false, false]);
    fs::remove_file(folder.join("apt-fails")).unwrap();
    fs::remove_file(bin.join("rialtod")).unwrap();
    assert_eq!(add_in_vain("cannot join"), [false, false], "a new installation must not start at the next boot");
    assert_eq!(add_in_vain("cannot join"), [false, true], "an earlier installation stays stopped");
    fs::write(folder.join("active"), "").unwrap();
    assert_eq!(add_in_vain("cannot join"), [true, true], "an earlier peer runs again");

    // The machine now claims to be a member, so the command only installs the key.
    program(
        "rialto",
        &format!("echo '{}'", lab.machine(0).done(&["-o", "json", "machine", "ls"]).unwrap().stdout.trim()),
    );
    let (given, installed) = (folder.join("key.pub"), folder.join("upgrade-keys"));
    let add_key = |text: &str| {
        fs::write(&given, text).unwrap();
        let mut add = lab.machine(0).cli_command(&["machine", "add", "root@new", "--upgrade-key"]);
        add.arg(&given).env("PATH", format!("{}:/usr/bin:/bin", bin.display())).env("RIALTO_UPGRADE_KEYS", &installed);
        run_within(&mut add, TIMEOUT).unwrap().code
    };
    fs::write(&installed, "# No line feed").unwrap();
    let key = "ssh-ed25519 AAAAC3 ada's $key\n";
    assert_eq!(["-----BEGIN OPENSSH PRIVATE KEY-----\n", key, key].map(add_key), [4, 0, 0]);
    assert_eq!(fs::read_to_string(&installed).unwrap(), format!("# No line feed\n{key}"));
}

//! Counts the commands with which the page on production begins, and runs them on a laptop with a plain Compose file.

use std::fs;
use std::time::Duration;

use rialto_chaos::netns::{Output, example, until};
use rialto_protocol::api::{MIRROR_HEALTHY, MirrorStatus};

use super::outside::{OUTSIDE, Outside};
use super::reader::PATIENCE;
use crate::lab_routes::pebble::Pebble;
use crate::lab_terminal::Terminal;
use crate::readme::shell;
use crate::{mirroring_cluster_of, tool};

const COMMANDS: usize = 6;
const PLAIN: &str = "name: shop
services:
  web:
    image: host
    init: true
    command: [python3, -m, http.server, '8000', -d, /uploads]
    ports: ['8000:8000']
    volumes: ['./uploads:/uploads', 'data:/data']
volumes: {data: {}}
";

#[test]
#[ignore = "it takes minutes; make verify runs it"]
fn six_commands_give_a_plain_project_https_mirrors_a_proven_backup_and_a_webhook() {
    let page = fs::read_to_string(example("../docs/start/production.md")).unwrap();
    let block = page.split("```sh\n").nth(1).and_then(|rest| rest.split("```").next()).unwrap().replace("\\\n", " ");
    let commands: Vec<&str> = block.lines().collect();
    assert_eq!(commands.len(), COMMANDS);
    assert!(commands.iter().all(|line| line.starts_with("rialto ") && !line.contains([';', '&', '|', '>'])));

    // `chaos/package` tests the installation, so the lab's cluster stands for the first command.
    assert!(commands[0].starts_with("rialto machine add "));
    let Some(sshd) = tool("sshd") else { return };
    if !rialto_test_support::require_program("restic") {
        return;
    }
    let Some(lab) = mirroring_cluster_of(3, OUTSIDE + 1) else { return };
    let outside = Outside::start(&lab, &sshd);
    let Some(pebble) = Pebble::start(&lab, OUTSIDE, Duration::from_secs(90 * 86_400)) else { return };
    pebble.validate_at(lab.machine(1));

    let first = lab.machine(0);
    let laptop = |script: &str| -> Output {
        let output = shell(&lab, OUTSIDE, &format!("RIALTO_SOCKET={}; cd\n{script}", first.socket().display()));
        println!("$ {script}\n{}{}", output.stderr, output.stdout);
        output
    };
    let in_project = |script: &str| laptop(&format!("cd shop; {script}"));
    laptop("mkdir -p notes shop/uploads; echo kept >shop/uploads/file").ok().unwrap();
    laptop("ssh-keygen -q -t ed25519 -N '' -f notes/backup-key").ok().unwrap();
    fs::write(lab.folder().join("shop/compose.yaml"), PLAIN).unwrap();

    let places = [
        ("nas.example.com", lab.machine(OUTSIDE).address().to_string()),
        ("~/.ssh/backup", "~/notes/backup-key".into()),
        ("letsencrypt", pebble.directory_arguments().join(" ")),
        ("https://alerts.example.com", outside.receiver.url(lab.machine(OUTSIDE))),
    ];
    let mut said = String::new();
    for command in &commands[1..] {
        let command = places.iter().fold(command.to_string(), |text, (shown, real)| text.replace(shown, real));
        said = in_project(&command).ok().unwrap().stderr;
    }
    assert!(said.contains("the drill of shop passed"), "{said}");

    for machine in &lab.machines()[..3] {
        assert_eq!(pebble.client.until_status(machine.address(), "https://shop.example.com/file", 200).body, "kept\n");
        let plain = pebble.client.get(machine.address(), "http://shop.example.com:8000/file");
        assert!(plain.is_err(), "the published port is open: {plain:?}");
    }
    for volume in ["shop/data", "shop/dir-uploads"] {
        let is_whole = |mirror: &MirrorStatus| mirror.state == MIRROR_HEALTHY && mirror.copies.len() == 2;
        first.mirror_until(volume, PATIENCE, is_whole).unwrap();
    }
    laptop("rialto notify test ops").ok().unwrap();
    until("a message", PATIENCE, || outside.receiver.messages().pop().ok_or_else(String::new)).unwrap();

    // A new checkout has neither the password nor, here, the patch.
    in_project("rm backup.env compose.rialto.yaml").ok().unwrap();
    assert_eq!(in_project("rialto deploy").code, 4);
    let file = lab.folder().join("shop/compose.yaml");
    let mut terminal = Terminal::begin(first, 200, 50, &["deploy", "-f", file.to_str().unwrap()]);
    terminal.until_shown("and remove this protection? [y/N]");
    terminal.press("n\n");
    assert_eq!(terminal.code(), 1);

    let again = in_project("rialto check --patch >compose.rialto.yaml 2>/dev/null; rialto deploy").ok().unwrap().stderr;
    assert!(again.contains("already up to date") && !again.contains("note") && !again.contains("warning"), "{again}");
}

//! Runs the tutorial, the recovery pages and the page on restoring on real peers. The commands come from the pages, at
//! run time.
//!
//! A test causes each page's symptom, follows the page section by section, and checks the result. The pages share two
//! clusters, because a cluster with a mirror and backups is slow to set up.

mod output;
mod outside;
pub mod page;
mod reader;
mod short_path;

use std::fs;

use page::Page;
use reader::{PATIENCE, Reader};
use rialto_chaos::netns::{example, until};
use rialto_protocol::api::{Envelope, Locks, MIRROR_HEALTHY, MirrorStatus};

use crate::restic_keys::cheapen_keys;

const TUTORIAL: &str = "start/tutorial.md";
const MIRROR: &str = "notes/data";
/// The notes that the tutorial adds.
const NOTES: &str = "Buy milk\nCall the plumber\n";
/// A note that no backup has.
const LATE_NOTE: &str = "Water the plants";
/// Requests the app with the root certificate from the tutorial.
const CURL: &str = "curl -fsS --cacert ~/notes/root.pem https://notes.localhost/";
/// The recovery pages' app with plain volumes.
const WIKI: &str = "
services:
  web: {image: host, init: true, command: sleep infinity, volumes: ['pages:/pages', 'uploads:/uploads']}
volumes:
  pages: {x-rialto: {backup: {to: 'sftp:backup@10.64.0.4:/srv/rialto', secret: backup}}}
  uploads: {}
secrets: {backup: {external: true}}";

#[test]
fn the_tutorial_ends_with_an_app_that_survives_a_deletion_and_the_loss_of_all_machines() {
    let Some(mut reader) = Reader::start() else { return };
    let mut tutorial = Page::open(TUTORIAL);
    follow_tutorial(&mut reader, &mut tutorial);
    recover_deleted_data(&mut reader);
    recover_everything(&mut reader);

    reader.follow(&mut tutorial, "Clean up");
    tutorial.finish();
    // This secret belongs to the wiki, not to the tutorial.
    reader.run("rialto secret rm --force backup");
    reader.wait(
        "left=$(rialto app ls; rialto volume ls; rialto secret ls; rialto notify ls)
        [[ ! $left =~ notes|backup|ops|pulse ]]",
    );
}

#[test]
fn the_recovery_pages_cure_a_full_disk_a_dead_machine_and_a_lost_quorum() {
    let Some(mut reader) = Reader::start() else { return };
    // The disk of m2 is a file system of its own, which the test can fill.
    reader.log_in(1);
    reader.run("mkdir /var/lib/rialto; mount -t tmpfs -o mode=700,size=8g data /var/lib/rialto");
    reader.log_in(0);
    let mut tutorial = Page::open(TUTORIAL);
    for step in ["1.", "2.", "3.", "4."] {
        reader.follow(&mut tutorial, step);
    }
    tutorial.skip_to("6.");
    reader.follow(&mut tutorial, "6.");
    // These pages need only `backup.env`. Backups of the notes would change their output.
    reader.run("rm compose.rialto.yaml");
    deploy_wiki(&reader, "m2");

    recover_full_disk(&mut reader);
    recover_dead_machine(&mut reader);
    recover_quorum(&mut reader);
}

/// A new page needs a test in this file.
#[test]
fn there_is_no_other_recovery_page() {
    let entries = fs::read_dir(example("../docs/recovery")).unwrap();
    let mut names: Vec<_> = entries.map(|entry| entry.unwrap().file_name()).collect();
    names.sort();
    let tested = ["README.md", "dead-machine.md", "everything-gone.md", "full-disk.md", "lost-quorum.md"];
    assert_eq!(names, tested);
    Page::open("recovery/README.md").finish();
}

fn follow_tutorial(reader: &mut Reader, page: &mut Page) {
    for step in ["1.", "2.", "3."] {
        reader.follow(page, step);
    }
    assert_eq!(reader.follow(page, "4."), NOTES);
    let first = primary_once_safe(reader);
    assert_eq!(reader.follow(page, "5."), NOTES);
    assert_ne!(primary_once_safe(reader), first);
    for step in ["6.", "7.", "8."] {
        reader.follow(page, step);
    }
    let target = reader.lab.folder().join("srv/rialto");
    let password = reader.run("sed -n s/^RESTIC_PASSWORD=//p ~/notes/backup.env");
    cheapen_keys(&reader.lab, target.join("default"), password.trim());
    cheapen_keys(&reader.lab, target.join("_cluster"), reader.run("cat ~/notes/passphrase").trim());
    reader.follow(page, "9.");
    let receiver = &reader.outside.receiver;
    let has_both = || !receiver.messages().is_empty() && receiver.gets("/ping") > 0;
    until("a message and a heartbeat", PATIENCE, || has_both().then_some(()).ok_or_else(String::new)).unwrap();
    reader.follow(page, "10.");
    reader.wait("[[ $(rialto check) = '0 serious findings, 0 warnings' ]]");
}

fn recover_deleted_data(reader: &mut Reader) {
    let delete = "import sqlite3; db = sqlite3.connect('/data/notes.db'); db.execute('delete from notes'); db.commit()";
    reader.run(&format!("rialto exec notes.web -- python3 -c \"{delete}\"; {CURL} -d '{LATE_NOTE}'"));

    let mut page = Page::open("data/restore.md");
    reader.log_in(0);
    assert_eq!(reader.follow(&mut page, "Restore one volume"), format!("{LATE_NOTE}\n"));
    for step in ["1.", "2.", "3."] {
        reader.follow(&mut page, step);
    }
    assert_eq!(reader.follow(&mut page, "4."), NOTES);
    reader.follow(&mut page, "What is lost");
    reader.run(&format!("grep -q '{LATE_NOTE}' newer.tar"));
    reader.wait("[[ $(rialto volume ls) != *newer* ]]");

    reader.run("rialto rm --volumes --yes notes");
    reader.wait("[[ $(rialto volume ls) != *notes/data* ]]");
    assert_eq!(reader.follow(&mut page, "If the app was removed"), NOTES);
    page.finish();
}

fn recover_everything(reader: &mut Reader) {
    deploy_wiki(reader, "m1");
    // This stands for the nightly backup.
    reader.run("rialto backups create");
    primary_once_safe(reader);
    reader.run(&format!("{CURL} -d '{LATE_NOTE}'"));
    reader.destroy(&[0, 1, 2]);
    // The installation starts an empty cluster.
    reader.lab.revive(0).unwrap();

    let mut page = Page::open("recovery/everything-gone.md");
    reader.log_in(0);
    for step in ["1.", "2."] {
        reader.follow(&mut page, step);
    }
    assert_eq!(reader.run("stat -c '%a %s' /etc/default/rialtod"), "600 0\n", "the passphrase must not stay");
    for step in ["3.", "4."] {
        reader.follow(&mut page, step);
    }
    assert_eq!(reader.wait(CURL), NOTES);
    reader.follow(&mut page, "A plain volume");
    assert_eq!(wiki_files(reader), "/pages/file:kept\n/uploads/file:kept\n");
    reader.follow(&mut page, "A mirror");
    reader.follow(&mut page, "Check the result");
    page.finish();
    assert_eq!(reader.wait(CURL), format!("{NOTES}{LATE_NOTE}\n"));
    primary_once_safe(reader);
}

fn recover_full_disk(reader: &mut Reader) {
    reader.log_in(1);
    reader.run(
        "rialto exec wiki.web -- sh -c 'yes | head -c 100M >/uploads/film'
        rialto snapshot create wiki/uploads
        rialto exec wiki.web -- rm /uploads/film
        used=$(df --output=used /var/lib/rialto | tail -1)
        mount -o remount,size=$((used + 4096))k /var/lib/rialto
        ! cat /dev/zero >/var/lib/rialto/filler",
    );

    let mut page = Page::open("recovery/full-disk.md");
    for section in ["Recognise it", "1.", "2.", "Check the result"] {
        reader.follow(&mut page, section);
    }
    reader.wait("[[ $(rialto status) != *'is full'* ]]");
    reader.run("rialto exec wiki.web -- cp /uploads/file /uploads/copy; rialto exec wiki.web -- rm /uploads/copy");
    reader.run("mount -o remount,size=8g /var/lib/rialto");

    let allocate = |size: &str| format!("rialto exec notes.web -- fallocate -l {size} /data/filler");
    reader.wait(&allocate("225M"));
    reader.follow(&mut page, "A volume is full");
    page.finish();
    reader.wait(&allocate("400M"));
    reader.run("rialto exec notes.web -- rm /data/filler");
    assert_eq!(reader.wait(CURL), NOTES);
}

fn recover_dead_machine(reader: &mut Reader) {
    make_primary(reader, "m2");
    reader.destroy(&[1]);

    let mut page = Page::open("recovery/dead-machine.md");
    reader.log_in(0);
    reader.follow(&mut page, "Recognise it");
    assert_eq!(reader.follow(&mut page, "What still works"), NOTES);
    for section in ["1.", "2.", "3.", "4.", "Check the result"] {
        reader.follow(&mut page, section);
    }
    page.finish();
    assert_eq!(wiki_files(reader), "/pages/file:kept\n");
    assert_no_machine_is_down(reader);
}

fn recover_quorum(reader: &mut Reader) {
    make_primary(reader, "m2");
    reader.run(&format!("{CURL} -d '{LATE_NOTE}'"));
    reader.destroy(&[1, 2]);

    let mut page = Page::open("recovery/lost-quorum.md");
    for section in ["Recognise it", "1.", "2.", "3."] {
        reader.follow(&mut page, section);
    }
    let all_notes = format!("{NOTES}{LATE_NOTE}\n");
    assert_eq!(reader.wait(CURL), all_notes, "the app must work before new machines join");
    reader.follow(&mut page, "4.");
    assert_eq!(reader.follow(&mut page, "Check the result"), all_notes);
    page.finish();
    primary_once_safe(reader);
    assert_no_machine_is_down(reader);
}

/// Deploys [`WIKI`] on a machine, writes a file to each volume, and backs up `wiki/pages`.
fn deploy_wiki(reader: &Reader, machine: &str) {
    reader.run(&format!(
        "rialto secret create backup ~/notes/backup.env
        rialto volume create wiki/pages --machine {machine}
        rialto volume create wiki/uploads --machine {machine}
        echo \"{WIKI}\" | rialto deploy --app wiki -f -
        rialto exec wiki.web -- sh -c 'echo kept | tee /pages/file /uploads/file'
        rialto backups create --volume wiki/pages"
    ));
}

/// The name and the text of each file in the volumes of [`WIKI`], once it runs.
fn wiki_files(reader: &Reader) -> String {
    reader.wait("rialto exec wiki.web -- grep -r . /pages /uploads")
}

/// Waits until all machines know of three voters and three copies in sync. Returns the machine of the primary.
fn primary_once_safe(reader: &Reader) -> String {
    let is_whole = |mirror: &MirrorStatus| mirror.state == MIRROR_HEALTHY && mirror.copies.len() == 3;
    let mut primary = String::new();
    for machine in &reader.lab.machines()[..3] {
        let votes = || match machine.api::<Envelope<Locks>>("/v1/locks") {
            Ok(locks) if locks.data.voters.len() == 3 && locks.data.quorum => Ok(()),
            other => Err(format!("{other:?}")),
        };
        until("three voters", PATIENCE, votes).unwrap();
        primary = machine.mirror_until(MIRROR, PATIENCE, is_whole).unwrap().copies.remove(0).machine;
    }
    primary
}

fn assert_no_machine_is_down(reader: &Reader) {
    let machines = reader.lab.machine(0).machines().unwrap();
    assert!(machines.iter().all(|machine| machine.state != "down"), "{machines:?}");
}

/// Moves the app to the machine that a page is about to lose.
fn make_primary(reader: &Reader, machine: &str) {
    primary_once_safe(reader);
    reader.run(&format!("rialto volume promote {MIRROR} --machine {machine}"));
    assert_eq!(reader.wait(CURL), NOTES);
    primary_once_safe(reader);
}

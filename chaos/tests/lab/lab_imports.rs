//! Imported images on real peers: their copies, earlier builds, removal and archives.

use std::fs;

use rialto_chaos::netns::{Lab, Output, until};
use rialto_protocol::api::{History, ImageRow};

use crate::{TIMEOUT, app_file, cluster_of, in_namespace, registry};

/// Runs a command in the namespace `team`.
fn team(lab: &Lab, at: usize, arguments: &[&str]) -> Output {
    in_namespace(lab.machine(at), "team", arguments)
}

fn images(lab: &Lab, at: usize) -> Vec<ImageRow> {
    team(lab, at, &["-o", "json", "image", "ls"]).json().unwrap()
}

/// Waits until the task runs the build that has this file.
fn runs(lab: &Lab, at: usize, file: &str) {
    let probe = || match team(lab, at, &["exec", "shop.web.1", "--", "sh", "-c", &format!("test -f /{file}")]) {
        output if output.code == 0 => Ok(()),
        output => Err(format!("{output:?}")),
    };
    until(file, 2 * TIMEOUT, probe).unwrap();
}

#[test]
fn imported_builds_survive_collection_and_their_machine() {
    let Some(mut lab) = cluster_of(4, 4) else { return };
    lab.machine(0).done(&["namespace", "create", "team"]).unwrap();
    let import = |lab: &Lab, build: &str| -> ImageRow {
        let layout = registry::image(lab, &format!("layout-{build}"), &[build]);
        team(lab, 0, &["-o", "json", "image", "import", "--name", "web", &layout.to_string_lossy()]).json().unwrap()
    };
    let file = app_file(&lab, "shop", "services: {web: {image: web, command: sleep 600, stop_grace_period: 0s}}");
    let deploy = |lab: &Lab| team(lab, 0, &["deploy", "--app", "shop", "-f", &file.to_string_lossy()]).ok().unwrap();

    // A deploy follows the import. The build in between is never deployed, so the collection deletes only that one.
    let first = import(&lab, "one");
    assert_eq!(first.machines.len(), 3, "{first:?}");
    deploy(&lab);
    let (skipped, third) = (import(&lab, "two"), import(&lab, "three"));
    deploy(&lab);
    runs(&lab, 0, "three");
    lab.machine(0).done(&["image", "gc", "--unused", "1s"]).unwrap();
    let copies = |lab: &Lab, at: usize| {
        let rows = images(lab, at);
        let count = |build: &ImageRow| -> usize {
            rows.iter().filter(|row| row.digest == build.digest).map(|row| row.machines.len()).sum()
        };
        let is_complete = count(&first) >= 3 && count(&skipped) == 0 && count(&third) >= 3;
        if is_complete { Ok(()) } else { Err(format!("{rows:?}")) }
    };
    until("the collection", TIMEOUT, || copies(&lab, 0)).unwrap();

    // Every peer saves the image, with or without a copy, and only for its namespace.
    let archive = lab.folder().join("web.tar").display().to_string();
    let saved = [0, 1, 2, 3].map(|at| {
        team(&lab, at, &["image", "save", "web", &archive]).ok().unwrap();
        fs::read(&archive).unwrap()
    });
    assert!(saved.iter().all(|one| *one == saved[0]));
    assert_eq!(lab.machine(1).cli(&["image", "save", "web", &archive]).unwrap().code, 3);
    let again: ImageRow = lab.machine(1).json(&["image", "import", &archive]).unwrap();
    assert_eq!((again.name.as_str(), &again.digest), ("web:latest", &third.digest));

    lab.die(0).unwrap();
    lab.machine(1).sees(3, TIMEOUT).unwrap();
    until("new copies", 2 * TIMEOUT, || copies(&lab, 1)).unwrap();
    team(&lab, 1, &["rollback", "shop"]).ok().unwrap();
    runs(&lab, 1, "one");

    // A stopped app still needs its image. After a forced removal, a rollback fails and changes nothing.
    team(&lab, 1, &["scale", "shop.web=0"]).ok().unwrap();
    let refused = team(&lab, 1, &["image", "rm", "web"]);
    assert!(refused.code != 0 && refused.stderr.contains("in use by shop.web"), "{refused:?}");
    team(&lab, 1, &["image", "rm", "--force", "--yes", "web"]).ok().unwrap();
    let is_gone = || Some(images(&lab, 1)).filter(Vec::is_empty).ok_or("it is listed".to_string());
    until("the removal", TIMEOUT, is_gone).unwrap();
    let history = || lab.machine(1).api::<History>("/v1/apps/shop/history?namespace=team").unwrap().revisions;
    let before = history();
    let refused = team(&lab, 1, &["rollback", "shop", "--to", &before[1].revision]);
    assert!(refused.code != 0 && refused.stderr.contains("no reachable machine has the image"), "{refused:?}");
    assert_eq!(history(), before);
}

//! The regular spellings that are more than a new name: waits, refusals to overwrite, and names from the local project.

use rialto_chaos::netns::{Lab, Output};

use crate::readme::shell;
use crate::{cluster_of, live};

const APP: &str = r#"
name: shop
services:
  web:
    image: host
    init: true
    command: [sleep, infinity]
    environment: {RELEASE: "${RELEASE:-1}"}
    volumes: [data:/data]
  flaky:
    image: host
    command: [sh, -c, "test -e /data/tried || { touch /data/tried; exit 1; }; rm /data/tried"]
    volumes: [data:/data]
    restart: on-failure:2
    deploy: {mode: replicated-job}
  broken:
    image: host
    command: ["false"]
    restart: "no"
    x-rialto: {schedule: "0 0 29 2 *"}
volumes:
  data:
"#;

/// Runs a script in the project's directory.
fn in_project(lab: &Lab, script: &str) -> Output {
    shell(lab, 0, &format!("cd ~/shop\n{script}"))
}

#[track_caller]
fn done(lab: &Lab, script: &str) -> String {
    let output = in_project(lab, script);
    assert_eq!(output.code, 0, "{script}\n{output:?}");
    output.stdout
}

fn project() -> Option<Lab> {
    let lab = cluster_of(1, 1)?;
    std::fs::create_dir(lab.folder().join("shop")).unwrap();
    std::fs::write(lab.folder().join("shop/compose.yaml"), APP).unwrap();
    Some(lab)
}

#[test]
fn a_command_that_waits_returns_after_its_effect() {
    let Some(lab) = project() else { return };
    let running = || {
        let tasks = lab.machine(0).ps().unwrap();
        live(&tasks, "shop").iter().filter(|row| row.service == "web").count()
    };
    done(&lab, "rialto deploy --wait; rialto scale web=2 --wait");
    assert_eq!(running(), 2);
    done(&lab, "rialto scale web=1 --wait");
    assert_eq!(running(), 1);

    for rollback in ["shop", "shop.web"] {
        let script = format!("RELEASE=2 rialto deploy web; rialto rollback {rollback} --wait; rialto exec web -- env");
        assert!(done(&lab, &script).contains("RELEASE=1"), "{rollback}");
    }

    // The run's first attempt fails, and its second succeeds.
    done(
        &lab,
        "rialto wait flaky --until finished; rialto job run flaky --wait; rialto exec web -- test ! -e /data/tried",
    );
    for _ in 0..2 {
        assert_eq!(in_project(&lab, "rialto job run broken --wait").code, 1);
    }
    assert_eq!(lab.machine(0).ps().unwrap().iter().filter(|row| row.service == "broken").count(), 2);

    done(&lab, "rialto stop");
    assert_eq!(running(), 0);
    done(&lab, "rialto start; rialto scale web=0 --wait");
    assert_eq!(running(), 0);
    assert_eq!(shell(&lab, 0, "cd /; rialto stop").code, 2);
}

#[test]
fn objects_are_created_replaced_inspected_and_removed_with_the_shared_verbs() {
    let Some(lab) = project() else { return };
    let machine = lab.machine(0).name();
    done(&lab, "printf old | rialto secret create key");
    let refused = in_project(&lab, "printf new | rialto secret create key");
    assert!(refused.code == 4 && refused.stderr.contains("--replace"), "{refused:?}");
    assert!(in_project(&lab, "printf old | rialto secret set key").stderr.contains("unchanged"));
    assert!(in_project(&lab, "printf new | rialto secret create key --replace").stderr.contains("updated"));

    let notify = |port: u16| format!("rialto notify create ops --cluster --webhook http://127.0.0.1:{port}/");
    done(&lab, &notify(1001));
    assert_eq!(in_project(&lab, &notify(1002)).code, 4);
    let targets = done(&lab, &format!("{} --replace; rialto notify ls", notify(1003)));
    assert!(targets.contains(":1003") && !targets.contains(":1001"), "{targets}");

    let update = format!("rialto machine update {machine} --label a=1 --label b=2 >/dev/null");
    done(&lab, &format!("{update}; rialto machine update {machine} --label-rm a"));
    let shown = done(&lab, &format!("rialto machine inspect {machine}"));
    assert!(shown.contains("b=2") && !shown.contains("a=1"), "{shown}");

    assert!(done(&lab, "rialto deploy web; rialto app inspect shop").contains("shop.web"));
    let snapshot = done(&lab, "rialto snapshot create data");
    assert!(done(&lab, "rialto snapshot ls data").contains(snapshot.trim()));
    assert_eq!(done(&lab, &format!("rialto snapshot rm data {snapshot}rialto snapshot ls data -o json")).trim(), "[]");
    assert_eq!(in_project(&lab, "rialto volume rm --force data").code, 3);

    assert_eq!(in_project(&lab, "rialto locks run --timeout 20s a -- sh -c 'exit 7'").code, 7);
    assert_eq!(in_project(&lab, "rialto locks run a").code, 125);

    // The released command still writes a file, unless its name is a bare verb.
    let backup = "export RIALTO_BACKUP_PASSPHRASE=a-long-passphrase
        ! rialto backup status && test ! -e status && rialto backup ./status && test -s status";
    let trap = in_project(&lab, backup);
    assert!(trap.code == 0 && trap.stderr.contains("`rialto backups status`"), "{trap:?}");
    assert_eq!(done(&lab, "rialto app rm shop; rialto apps -o json").trim(), "[]");
}

//! An array that runs from a project, and the outputs that come back from its machines.

use std::fs;
use std::os::unix::fs::symlink;

use crate::{in_namespace, three};

#[test]
fn a_sweep_runs_from_a_project_and_its_outputs_come_back() {
    let Some(mut lab) = three() else { return };
    lab.machine(0).done(&["namespace", "create", "other"]).unwrap();
    let project = lab.folder().join("project");
    fs::create_dir_all(project.join(".venv")).unwrap();
    symlink("/usr/bin/python3", project.join(".venv/python")).unwrap();
    let script =
        "set -e; test ! -e .env; echo $RIALTO_TASK_INDEX > out/index; echo trained; test $RIALTO_TASK_INDEX != 3";
    for (name, text) in [(".venv/pyvenv.cfg", ""), (".gitignore", ".env"), (".env", ""), ("train.sh", script)] {
        fs::write(project.join(name), text).unwrap();
    }

    let flags = "run --name sweep --count 4 --deadline 1h --output-dir out --constraint node.hostname==m3 --project";
    let mut arguments: Vec<&str> = flags.split(' ').collect();
    arguments.extend([project.to_str().unwrap(), "host", "--", "sh", "train.sh"]);
    let run = lab.machine(0).cli(&arguments).unwrap();
    assert!(run.code == 1 && run.stderr.contains("sweep.run.3 has failed: exit code 1"), "{run:?}");
    assert!(run.stderr.contains("left out .env, .venv") && run.stdout.contains("4 | trained\n"), "{run:?}");

    // The same command works again, and so does one after the run has left the ledger.
    let [first, later, missing] = ["first", "later", "missing"].map(|name| lab.folder().join(name));
    for (dir, is_removed) in [(&first, false), (&first, false), (&later, true)] {
        if is_removed {
            lab.machine(0).done(&["rm", "--yes", "sweep"]).unwrap();
        }
        let fetched = lab.machine(0).done(&["job", "fetch", "sweep", dir.to_str().unwrap(), "--partial"]).unwrap();
        assert!(fetched.stderr.contains("did not succeed: sweep.run.3"), "{fetched:?}");
        for index in 1..=4 {
            assert_eq!(fs::read_to_string(dir.join(format!("{index}/index"))).unwrap(), format!("{index}\n"));
        }
    }

    let fetch = ["job", "fetch", "sweep", missing.to_str().unwrap()];
    let foreign = in_namespace(lab.machine(0), "other", &fetch);
    assert!(foreign.code == 3 && foreign.stderr.contains("sweep has no outputs"), "{foreign:?}");

    lab.machine(0).done(&["job", "discard", "sweep.run.2"]).unwrap();
    let partial = lab.machine(0).cli(&fetch).unwrap();
    assert!(partial.code == 1 && partial.stderr.contains("cannot fetch sweep.run.2"), "{partial:?}");
    assert!(partial.stderr.contains("cannot fetch sweep.run.3: the task did not succeed"), "{partial:?}");
    assert!(missing.join("4/index").exists() && !missing.join("2").exists() && !missing.join("3").exists());

    lab.die(2).unwrap();
    let lost = lab.machine(0).cli(&fetch).unwrap();
    assert!(lost.code == 1 && lost.stderr.contains("does not answer: m3"), "{lost:?}");
}

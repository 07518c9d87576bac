//! `examples/torchrun` on three peers: a gang trains one model, and starts again as a whole when a member is stopped.

use std::collections::BTreeSet;

use rialto_chaos::netns::example;

use crate::slow::{SLOW, rialto, wait_for};
use crate::{exactly, images, three};

const APP: &str = "torchrun";

#[test]
#[ignore = "builds an image with PyTorch from conda-forge"]
fn three_machines_train_one_model_and_restart_together() {
    let Some(lab) = three() else { return };
    if !images::import(&lab, &["torch"]) {
        return;
    }
    rialto(&lab, 0, &["deploy", "--detach", "-f", &example("torchrun/compose.yaml").to_string_lossy()]).unwrap();
    // No rank can finish before the last one has imported PyTorch, which takes seconds.
    lab.machine(0).ps_until("the gang", SLOW, |rows| exactly(rows, APP, 3)).unwrap();
    rialto(&lab, 0, &["restart", "--detach", "torchrun.train.1"]).unwrap();

    let done = wait_for(&lab, 0, APP, "the end of the training", || {
        let mut rows = lab.machine(0).ps().map_err(|error| error.to_string())?;
        rows.retain(|row| row.done);
        if rows.len() == 3 { Ok(rows) } else { Err(format!("{rows:?}")) }
    });
    let log = rialto(&lab, 0, &["logs", APP]).unwrap();
    assert!(done.iter().all(|row| (row.attempt, row.exit_code) == (2, Some(0))), "{done:?}\n{log}");
    assert_eq!(done.iter().map(|row| &row.machine).collect::<BTreeSet<_>>().len(), 3, "{done:?}");

    let results: Vec<(&str, &str)> =
        log.lines().filter_map(|line| line.split_once("with accuracy ")?.1.split_once(" and checksum ")).collect();
    assert_eq!(results.len(), 3, "{log}");
    for (accuracy, checksum) in &results {
        assert!(accuracy.parse::<f64>().unwrap() > 0.9 && *checksum == results[0].1, "{log}");
    }
}

//! `examples/mpi` on three peers: `mpirun` uses the whole gang, and its exit ends the job.

use std::collections::BTreeSet;

use rialto_chaos::netns::example;

use crate::slow::{rialto, wait_for};
use crate::{images, three};

const APP: &str = "mpi";

#[test]
#[ignore = "builds an image with Debian's Open MPI"]
fn three_machines_compute_pi_and_end_with_mpirun() {
    let Some(lab) = three() else { return };
    if !images::import(&lab, &["mpi"]) {
        return;
    }
    rialto(&lab, 0, &["deploy", "--detach", "-f", &example("mpi/compose.yaml").to_string_lossy()]).unwrap();

    let done = wait_for(&lab, 0, APP, "the end of the job", || {
        let mut rows = lab.machine(0).ps().map_err(|error| error.to_string())?;
        rows.retain(|row| row.done);
        if rows.len() == 3 { Ok(rows) } else { Err(format!("{rows:?}")) }
    });
    let log = rialto(&lab, 0, &["logs", APP]).unwrap();
    assert!(log.contains("3 ranks found that pi is 3.14159265"), "{log}");
    assert_eq!(done.iter().map(|row| &row.machine).collect::<BTreeSet<_>>().len(), 3, "{done:?}");

    // The other tasks never exit by themselves, and their stop is no failure.
    rialto(&lab, 0, &["wait", APP]).unwrap();
}

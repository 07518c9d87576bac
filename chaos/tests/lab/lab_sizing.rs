//! `rialto advise`, with a task that really uses memory.

use std::path::Path;
use std::time::Duration;

use rialto_chaos::netns::Lab;
use rialto_protocol::api::Advice;
use rialto_protocol::model::resources::MEMORY_BYTES;

use crate::polling::eventually;
use crate::{app_file, cluster_of};

/// The timeout for a first recommendation, which follows several measurements.
const MEASURED: Duration = Duration::from_secs(120);
const MIB: u64 = 1 << 20;

/// `dd` holds its buffer of 24 MiB, because nothing reads the pipe.
const APP: &str = "services:
  web:
    image: host
    command: [sh, -c, 'dd if=/dev/zero bs=24M count=1 | sleep 999']
    stop_grace_period: 0s
    mem_reservation: 200m
";

#[test]
fn advice_follows_real_use_survives_a_restart_and_applies_as_a_patch() {
    let Some(mut lab) = cluster_of(2, 2) else { return };
    let file = app_file(&lab, "shop", APP).to_string_lossy().into_owned();
    lab.machine(0).set_up(&["deploy", "--app", "shop", "-f", &file]).unwrap();
    assert!(lab.machine(0).done(&["advise", "nothing"]).is_err());
    let advised = |lab: &Lab, at: usize| {
        let mut advice: Advice = lab.machine(at).json(&["advise", "shop"]).map_err(|error| error.to_string())?;
        advice.services.pop().filter(|row| row.used.get(MEMORY_BYTES) >= 24 * MIB).ok_or("no measurement".to_string())
    };
    eventually("a recommendation", MEASURED, || advised(&lab, 0)).unwrap();
    let (row, _) = eventually("the same at the other peer", MEASURED, || advised(&lab, 1)).unwrap();
    assert_eq!((row.reserved.get(MEMORY_BYTES), row.provisional), (200 * MIB, true));
    assert!((row.used.get(MEMORY_BYTES) + 1..100 * MIB).contains(&row.recommended.get(MEMORY_BYTES)), "{row:?}");

    // Without a task, nothing can be measured again.
    lab.machine(0).done(&["stop", "shop"]).unwrap();
    (0..2).for_each(|at| lab.machine_mut(at).kill_peer());
    lab.machine_mut(0).start(&[]).unwrap();
    lab.machine_mut(1).start(&[]).unwrap();
    let (kept, _) = eventually("the recommendation after a restart", MEASURED, || advised(&lab, 0)).unwrap();

    let patch = Path::new(&file).with_file_name("sizes.yaml").to_string_lossy().into_owned();
    std::fs::write(&patch, lab.machine(0).done(&["advise", "--patch"]).unwrap().stdout).unwrap();
    lab.machine(0).done(&["deploy", "--detach", "--app", "shop", "-f", &file, "-f", &patch]).unwrap();

    // The task has not run long enough for a recommendation of CPU, so that reservation stays.
    let mut expected = kept.reserved;
    expected.0.extend(kept.recommended.0);
    assert_eq!(advised(&lab, 0).unwrap().reserved, expected);
}

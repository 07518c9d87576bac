//! `rialto machine tolerance`: shows or sets how long the cluster waits for a silent machine.

use std::time::Duration;

use rialto_client::Client;

use crate::exit::{Failure, needing_upgrade};
use crate::output::Output;

pub async fn tolerance(
    client: &Client,
    out: Output,
    machine: Option<Duration>,
    floating_address: Option<Duration>,
) -> Result<(), Failure> {
    let refusal =
        |error| needing_upgrade(error, "this peer's version has no tolerance", "upgrade rialtod on all machines");
    let mut tolerance = client.tolerance().await.map_err(refusal)?.data;
    if machine.is_some() || floating_address.is_some() {
        let ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        tolerance.machine_ms = machine.map_or(tolerance.machine_ms, ms);
        tolerance.floating_address_ms = floating_address.map_or(tolerance.floating_address_ms, ms);
        tolerance = client.set_tolerance(tolerance).await?.data;
    }
    out.data(&tolerance, || {
        let machine = tolerance.machine_ms as f64 / 1_000.0;
        let address = tolerance.floating_address_ms as f64 / 1_000.0;
        format!(
            "a silent machine keeps its mirrors and connections for {machine} s, and a floating address for {address} s"
        )
    })
}

//! `rialto address`: adds, lists and removes floating addresses.

use std::net::Ipv4Addr;
use std::time::Duration;

use rialto_client::{Client, Error};
use rialto_protocol::api::{ErrorCode, FloatingAddressRow};
use tokio::time::{Instant, sleep};

use crate::args::Address;
use crate::exit::{Exit, Failure};
use crate::output::{Output, one_line, report};
use crate::table::table;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long a problem must last before `add` fails. Another machine may still succeed.
const PROBLEM_MAX: Duration = Duration::from_secs(3);
/// How long `add` waits without a problem. It exceeds the timeout of `--address-command`.
const WAIT_MAX: Duration = Duration::from_secs(60);

pub async fn address(client: &Client, out: Output, command: Address) -> Result<(), Failure> {
    match command {
        Address::Add { address } => {
            client.add_address(address).await.map_err(refusal)?;
            let row = wait_for_holder(client, address).await?;
            report(format!("{} holds {address}", one_line(row.machine.as_deref().unwrap_or_default())));
            row.problems.iter().for_each(|problem| report(format!("warning: {}", one_line(problem))));
            out.data(&row, String::new)
        }
        Address::Ls => {
            let rows = client.addresses().await.map_err(refusal)?.data.addresses;
            let cells = |row: &FloatingAddressRow| {
                let machine = row.machine.clone().unwrap_or_else(|| "-".into());
                vec![row.address.clone(), machine, row.standby.to_string(), row.problems.join("; ")]
            };
            let cells: Vec<Vec<String>> = rows.iter().map(cells).collect();
            out.data(&rows, || table(&["ADDRESS", "MACHINE", "STANDBY", "PROBLEM"], &["PROBLEM"], &cells))
        }
        Address::Rm { address } => {
            let answer = client.remove_address(address).await?;
            report(format!("removed floating address {address}"));
            out.data(&answer.data.addresses, String::new)
        }
    }
}

async fn wait_for_holder(client: &Client, address: Ipv4Addr) -> Result<FloatingAddressRow, Failure> {
    let (began, mut fine_at) = (Instant::now(), Instant::now());
    loop {
        let rows = client.addresses().await?.data.addresses;
        let row = rows.into_iter().find(|row| row.address == address.to_string()).unwrap_or_default();
        if row.machine.is_some() {
            return Ok(row);
        }
        if row.problems.is_empty() {
            fine_at = Instant::now();
        }
        if fine_at.elapsed() > PROBLEM_MAX || began.elapsed() > WAIT_MAX {
            let message = [vec![format!("no machine holds {address}")], row.problems].concat().join("; ");
            let hint = format!("the machines keep trying; `rialto address rm {address}` ends that");
            return Err(Failure::new(Exit::Failed, one_line(&message)).hint(hint));
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn refusal(error: Error) -> Failure {
    match error.code() {
        Some(ErrorCode::NotFound) => Failure::new(Exit::Refused, "this peer's version has no floating addresses")
            .hint("upgrade rialtod on all machines"),
        _ => error.into(),
    }
}

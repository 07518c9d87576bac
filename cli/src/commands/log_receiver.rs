//! `rialto log-receiver`: adds, lists and removes the receivers of logs.

use std::path::PathBuf;

use rialto_client::{Client, Error};
use rialto_operations::forwarding::{LogReceiverRow, LogReceiverSpec};
use rialto_protocol::api::listed;

use crate::args::LogReceiver;
use crate::exit::{Exit, Failure, needing_upgrade};
use crate::human;
use crate::output::{Output, one_line, report};
use crate::table::table;

pub async fn log_receiver(client: &Client, out: Output, command: LogReceiver) -> Result<(), Failure> {
    match command {
        LogReceiver::Add { name, url, headers_secret, ca, cluster, replace } => {
            let spec = LogReceiverSpec::new(url, headers_secret, ca.map(read).transpose()?);
            let row = client.add_log_receiver(&name, cluster, &spec, replace).await.map_err(refusal)?.data;
            report(format!("new output goes to {}; `rialto log-receiver ls` shows whether it arrives", row.url));
            out.data(&row, String::new)
        }
        LogReceiver::Ls => {
            let list = client.log_receivers().await.map_err(refusal)?.data;
            if !list.silent.is_empty() {
                let machines = one_line(&listed(list.silent));
                report(format!("warning: the counts lack the machines that did not respond: {machines}"));
            }
            let header = ["NAME", "SCOPE", "URL", "SENT", "BUFFERED", "DROPPED", "MISSED", "PROBLEM"];
            let rows: Vec<Vec<String>> = list.receivers.iter().map(cells).collect();
            out.data(&list.receivers, || table(&header, &["MISSED", "PROBLEM"], &rows))
        }
        LogReceiver::Rm { name, cluster } => {
            let row = client.remove_log_receiver(&name, cluster).await.map_err(refusal)?.data;
            report(format!("removed log receiver {name}"));
            out.data(&row, String::new)
        }
    }
}

fn read(file: PathBuf) -> Result<String, Failure> {
    let unreadable = |error| Failure::new(Exit::NotFound, format!("cannot read {}: {error}", file.display()));
    std::fs::read_to_string(&file).map_err(unreadable)
}

fn cells(row: &LogReceiverRow) -> Vec<String> {
    let counts = row.counts;
    let problem = row.problems.values().next().map(|problem| {
        let machines = row.problems.iter().filter(|(_, own)| *own == problem).map(|(machine, _)| machine.clone());
        format!("{}: {problem}", listed(machines))
    });
    vec![
        row.name.clone(),
        if row.cluster { "cluster" } else { "namespace" }.into(),
        row.url.clone(),
        counts.sent_lines.to_string(),
        human::bytes(counts.buffered_bytes),
        counts.dropped_lines.to_string(),
        if counts.missed_bytes > 0 { human::bytes(counts.missed_bytes) } else { String::new() },
        problem.unwrap_or_default(),
    ]
}

fn refusal(error: Error) -> Failure {
    needing_upgrade(error, "this peer's version cannot forward logs", "upgrade rialtod on all machines")
}

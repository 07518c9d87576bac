//! Tells the user when a command waits because the peer's disk is full.

use std::convert::Infallible;
use std::future::{Future, pending};
use std::time::Duration;

use rialto_client::Client;
use tokio::time::sleep;

use crate::args::{Backups, CliCommand};
use crate::output::{one_line, report};

/// The delay before the first check. It doubles up to [`INTERVAL_MAX`].
const INTERVAL: Duration = Duration::from_millis(700);
const INTERVAL_MAX: Duration = Duration::from_secs(10);

/// Whether a command can wait for the peer to write to its disk.
pub fn may_wait(command: &CliCommand) -> bool {
    use CliCommand::{Attach, Backup, Cp, Doctor, Events, Exec, Foresee, Logs, Ps, Stats, Status, Top};
    // These read or stream for as long as the user wants.
    let streams = matches!(command, Attach(_) | Cp(_) | Events(_) | Exec(_) | Logs(_) | Ps(_) | Stats(_) | Status(_));
    !streams
        && !matches!(
            command,
            Backup(_)
                | CliCommand::Backups(Backups::Export(_))
                | Doctor(_)
                | Foresee(_)
                | Top(_)
                | CliCommand::Ui(_)
                | CliCommand::PortForward(_)
        )
}

/// Runs a command. If it takes long, checks the peer's disk and reports a fault once.
pub async fn during<T>(client: &Client, command: impl Future<Output = T>) -> T {
    tokio::select! {
        biased;
        result = command => result,
        never = watch(client) => match never {},
    }
}

async fn watch(client: &Client) -> Infallible {
    let mut interval = INTERVAL;
    loop {
        sleep(interval).await;

        // On a slow link, this call may time out behind an upload. The command must stay at the peer that gets the upload.
        if let Ok(Some(fault)) = client.pinned().disk_fault().await {
            report(format!("warning: {}", one_line(&fault)));
            return pending().await;
        }
        interval = INTERVAL_MAX.min(interval * 2);
    }
}

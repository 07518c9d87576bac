//! `rialto upgrade`: uploads packages, starts the upgrade and follows it.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;
use std::time::Duration;

use rialto_client::Client;
use rialto_operations::upgrade::{
    HEAD_BYTES, Package, SIGNATURE_BYTES_MAX, SignedPackage, UpgradeBody, UpgradeMachineRow, UpgradeStatus,
};
use rialto_protocol::api::ErrorCode;
use tokio::time::{Instant, sleep};

use super::deadline::follow_within;
use super::image::import::stream;
use crate::args::{Upgrade, UpgradeAction};
use crate::exit::{Exit, Failure, is_unknown_route};
use crate::output::{Output, one_line, report};
use crate::{human, table};

const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// How long the peer may be away. It restarts too, and a new version that hangs is replaced after 50 s.
const OUTAGE_MAX: Duration = Duration::from_secs(180);

pub async fn upgrade(client: &Client, out: Output, upgrade: Upgrade) -> Result<(), Failure> {
    let (status, waits, timeout) = match upgrade.action {
        Some(_) if !upgrade.packages.is_empty() => return Err(Failure::usage("give either packages or a subcommand")),
        Some(UpgradeAction::Status { wait, timeout }) => (current(client).await?, wait, timeout),
        Some(UpgradeAction::Cancel) => {
            let (before, after) = (current(client).await?, client.cancel_upgrade().await?.data);
            report(match before.state.as_str() {
                "running" => "cancelled the upgrade; upgraded machines keep the new version",
                _ => "no upgrade is running",
            });
            return out.data(&after, String::new);
        }
        None => (start(client, &upgrade).await?, !upgrade.detach, upgrade.timeout),
    };
    if !waits || status.id.is_none() {
        return out.data(&status, || details(&status));
    }
    let status = follow_within(timeout, "rialto upgrade status", follow(client, status)).await?;
    if status.state == "complete" {
        report("the upgrade is complete");
        return out.data(&status, || machines(&status));
    }
    let hint = "`rialto upgrade status` shows each machine's version; repeat the command once the cause is fixed";
    let failure = Failure::new(Exit::Failed, one_line(status.detail.as_deref().unwrap_or_default())).hint(hint);
    Err(failure.with(serde_json::json!(status)))
}

async fn current(client: &Client) -> Result<UpgradeStatus, Failure> {
    match client.upgrade_status().await {
        Err(error) if is_unknown_route(&error) => {
            Err(Failure::new(Exit::Refused, "this peer's version cannot upgrade itself")
                .hint("install the package on each machine by hand this once"))
        }
        answer => Ok(answer?.data),
    }
}

async fn start(client: &Client, upgrade: &Upgrade) -> Result<UpgradeStatus, Failure> {
    // A shell pattern may match the signatures too.
    let paths = upgrade.packages.iter().filter(|path| path.extension().is_none_or(|extension| extension != "sig"));
    let packages = paths.map(|path| open(path)).collect::<Result<Vec<_>, _>>()?;
    // A caller without the role fails before the upload.
    current(client).await?;
    let mut body = UpgradeBody::default();
    (body.machines, body.skip) = (upgrade.machine.clone(), upgrade.skip.clone());
    body.check_ms = Some(upgrade.check.as_millis().try_into().unwrap_or(u64::MAX));
    for (mut package, mut file) in packages {
        report(format!("uploading {}", package.name));
        let content = stream(move |pieces| io::copy(&mut file, pieces).map(drop));
        package.digest = client.upload_package(content).await?.data.digest;
        body.packages.push(package);
    }
    Ok(client.start_upgrade(&body).await?.data)
}

/// Opens a package and reads its signature. The result has no digest yet.
fn open(path: &Path) -> Result<(SignedPackage, File), Failure> {
    let unreadable = |path: &Path, error: io::Error| {
        let exit = if error.kind() == io::ErrorKind::NotFound { Exit::NotFound } else { Exit::Failed };
        Failure::new(exit, format!("cannot read {}: {error}", path.display()))
    };
    let start_of = |path: &Path, limit: usize| {
        let mut bytes = Vec::new();
        let read = File::open(path).and_then(|file| file.take(limit as u64).read_to_end(&mut bytes));
        read.map(|_| bytes).map_err(|error| unreadable(path, error))
    };
    let (head, mut signature_path) = (start_of(path, HEAD_BYTES)?, path.as_os_str().to_owned());
    signature_path.push(".sig");
    let signature = start_of(Path::new(&signature_path), SIGNATURE_BYTES_MAX + 1).map_err(|failure| {
        failure.hint(format!("sign the package with `ssh-keygen -Y sign -n rialto-package -f KEY {}`", path.display()))
    })?;
    let name = path.file_name().unwrap_or_default().to_string_lossy().into();
    let package = SignedPackage::new(name, String::new(), String::from_utf8_lossy(&signature).into());
    Package::describe(package.clone(), &head).map_err(|message| Failure::new(Exit::Refused, message))?;
    Ok((package, File::open(path).map_err(|error| unreadable(path, error))?))
}

/// Reports the upgrade's progress until it has ended.
async fn follow(client: &Client, mut status: UpgradeStatus) -> Result<UpgradeStatus, Failure> {
    let (mut shown, mut answered) = (None, Instant::now());
    while status.state == "running" {
        if status.detail != shown {
            shown.clone_from(&status.detail);
            report(one_line(shown.as_deref().unwrap_or_default()));
        }
        sleep(POLL_INTERVAL).await;
        let next = match client.upgrade_status().await {
            Ok(next) => next.data,
            Err(error) if matches!(error.code(), None | Some(ErrorCode::Busy)) && answered.elapsed() < OUTAGE_MAX => {
                continue;
            }
            Err(error) => {
                return Err(
                    Failure::from(error).hint("the upgrade continues; see `rialto upgrade status` at another peer")
                );
            }
        };
        if next.id != status.id {
            return Err(Failure::new(Exit::Failed, "the upgrade was cancelled"));
        }
        for (_, row) in
            status.machines.iter().zip(&next.machines).filter(|(old, new)| old.id == new.id && old.stage != new.stage)
        {
            if row.stage == "done" {
                report(one_line(&format!("{} runs {}", row.name, row.version.as_deref().unwrap_or_default())));
            }
        }
        (status, answered) = (next, Instant::now());
    }
    Ok(status)
}

fn details(status: &UpgradeStatus) -> String {
    let (Some(user), Some(at)) = (&status.user, &status.started_at) else {
        return "no upgrade has been started".into();
    };
    let state = status.detail.as_ref().map_or(status.state.clone(), |detail| format!("{}: {detail}", status.state));
    let at = human::time(at);
    let pairs = [("state", state), ("packages", status.packages.join(", ")), ("started", format!("{at} by {user}"))];
    format!("{}\n{}", table::pairs(&pairs), machines(status))
}

fn machines(status: &UpgradeStatus) -> String {
    let cells = |row: &UpgradeMachineRow| {
        let stage = if row.up { row.stage.clone() } else { format!("{} (down)", row.stage) };
        vec![row.name.clone(), stage, row.version.clone().unwrap_or_default(), row.reason.clone().unwrap_or_default()]
    };
    table::table(
        &["MACHINE", "STAGE", "VERSION", "REASON"],
        &["REASON"],
        &status.machines.iter().map(cells).collect::<Vec<_>>(),
    )
}

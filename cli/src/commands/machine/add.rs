//! `rialto machine add`: installs Rialto on machines over SSH, and joins them to the cluster.

use std::path::Path;
use std::time::Duration;

use rialto_client::Client;
use rialto_protocol::api::MachineRow;
use tokio::time::{sleep, timeout};

use super::founding::{self, Target};
use super::package;
use super::remote::{Installation, Remote};
use crate::args::{AddMachine, EndpointArgs};
use crate::commands::disk_watch;
use crate::contexts::Contexts;
use crate::exit::{Exit, Failure};
use crate::output::{Output, report};
use crate::{namespace, peer};

/// The lifetime of the invitation. It covers the stop of the machine's own peer.
const INVITATION_TTL: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub async fn add(
    endpoint: &EndpointArgs,
    namespace: Option<String>,
    out: Output,
    add: &AddMachine,
) -> Result<(), Failure> {
    if let Some(path) = add.package.as_ref().filter(|path| !path.exists()) {
        return Err(Failure::new(Exit::NotFound, format!("--package: {} does not exist", path.display())));
    }
    let upgrade_key = add.upgrade_key.as_deref().map(read_key).transpose()?;

    let target = founding::target(endpoint, add)?;
    let ssh_context = match &target {
        Target::Selected(Some(name)) if Contexts::load()?.ssh(name).is_some() => Some(name),
        Target::Selected(_) => None,
        Target::Resumed(name) | Target::New(name) => Some(name),
    };
    if ssh_context.is_some() {
        // An address that the context cannot store must fail before a machine is changed.
        add.destinations().try_for_each(|destination| founding::machine_at(destination, add).map(drop))?;
    }

    let mut remotes = Vec::new();
    let client = match &target {
        Target::Selected(_) => peer::client(endpoint).await?,
        Target::Resumed(name) => peer::of_context(name, None).await?,
        Target::New(name) => {
            remotes = connect_all(add).await?;
            founding::found(name, &mut remotes, add).await?;
            peer::of_context(name, None).await?
        }
    };
    let client = namespace::select(client, namespace)?;
    // A removed machine fails this health check. It lists members from an old view, and can invite nobody.
    client.disk_fault().await?;
    // This needs the same role as an invitation, so a caller without it fails before a machine is changed.
    client.doctor().await?;
    if remotes.is_empty() {
        remotes = connect_all(add).await?;
    }

    let mut added = Vec::new();
    for mut remote in remotes {
        let machine = disk_watch::during(&client, add_one(&client, &mut remote, upgrade_key.as_deref(), add)).await?;
        if let Some(name) = ssh_context {
            founding::record(name, &mut remote, &machine.id, add).await?;
        }
        added.push(machine);
    }

    match added.as_slice() {
        [machine] => out.data(machine, String::new),
        several => out.data(several, String::new),
    }
}

/// Logs in to all machines, so that a wrong address or password fails before any machine is changed.
async fn connect_all(add: &AddMachine) -> Result<Vec<Remote>, Failure> {
    let mut remotes = Vec::new();
    for destination in add.destinations() {
        remotes.push(Remote::connect(destination, add).await?);
    }
    Ok(remotes)
}

/// Makes a machine a member, unless it is one, and waits until it is up.
async fn add_one(
    client: &Client,
    remote: &mut Remote,
    upgrade_key: Option<&str>,
    add: &AddMachine,
) -> Result<MachineRow, Failure> {
    let destination = remote.destination.clone();
    let installation = remote.describe().await?;
    let member = match &installation {
        Installation::Running(theirs) => membership(&destination, theirs, &client.machines().await?.data.machines)?,
        // `rialtod join` decides from the data directory of a stopped peer.
        Installation::Absent | Installation::Stopped => None,
    };

    let id = match member {
        Some(id) => id,
        None => {
            if matches!(installation, Installation::Absent) || add.package.is_some() {
                install(remote, add).await?;
            }
            report(format!("joining {destination} to the cluster"));
            join(client, remote).await?
        }
    };
    if let Some(key) = upgrade_key {
        let file = remote.trust(key).await?;
        report(format!("the upgrade key is in {file} on {destination}"));
    }

    let machine = timeout(add.timeout, wait_until_up(client, &destination, &id)).await.map_err(|_| {
        let timeout = crate::human::timeout(add.timeout);
        Failure::new(Exit::TimedOut, format!("{destination} is admitted, but is not up after {timeout}"))
            .hint("see `journalctl -u rialtod` there, and check that the machines reach each other on TCP 7400")
    })??;
    // A member gets them too, because an earlier command may have been interrupted here.
    let missing = remote.install_backup_programs().await?;

    report(format!("{destination} is a member of the cluster, with the name {}", machine.name));
    if let Some(reason) = &machine.reason {
        let which = if machine.state == "no-executor" { "tasks" } else { "all tasks" };
        report(format!("warning: {} cannot run {which}: {reason}", machine.name));
    }
    for program in missing {
        report(format!("warning: cannot install {program} on {destination}; backups need it, so install it there"));
    }
    Ok(machine)
}

/// Installs the package that fits the machine.
pub(super) async fn install(remote: &mut Remote, add: &AddMachine) -> Result<(), Failure> {
    let file = package::find(add.package.as_deref(), remote.format, &remote.architecture)?;
    report(format!("installing {} on {}", file.display(), remote.destination));
    remote.install(&file).await
}

/// Returns the only line of a file with a public key. A private key never leaves this machine.
fn read_key(path: &Path) -> Result<String, Failure> {
    let text = std::fs::read_to_string(path)
        .map_err(|error| Failure::new(Exit::NotFound, format!("--upgrade-key: {}: {error}", path.display())))?;
    let key = text.trim();
    let is_ed25519 = ["ssh-ed25519 AAAA", "sk-ssh-ed25519@openssh.com AAAA"].iter().any(|start| key.starts_with(start));
    if !is_ed25519 || key.chars().any(char::is_control) {
        return Err(Failure::new(
            Exit::Refused,
            format!("--upgrade-key: {} is not one public Ed25519 key", path.display()),
        )
        .hint("create a key with `ssh-keygen -t ed25519 -f release-key`, and give release-key.pub"));
    }
    Ok(key.into())
}

/// Returns the machine's ID if it is a member already. Fails if it shares another cluster with other machines.
fn membership(destination: &str, theirs: &[MachineRow], ours: &[MachineRow]) -> Result<Option<String>, Failure> {
    let Some(machine) = theirs.iter().find(|row| row.this) else { return Ok(None) };
    if ours.iter().any(|row| row.id == machine.id) {
        return Ok(Some(machine.id.clone()));
    }
    if theirs.iter().any(|row| !row.this && row.state != "left") {
        let message = format!("{destination} belongs to another cluster that has other machines; nothing was changed");
        return Err(Failure::new(Exit::Refused, message)
            .hint("remove it from that cluster with `rialto machine rm`, and move its data directory away"));
    }
    Ok(None)
}

/// Joins the machine with an invitation of its own, and leaves none open.
async fn join(client: &Client, remote: &mut Remote) -> Result<String, Failure> {
    let issued = client.create_invitation(INVITATION_TTL, Some(1)).await?.data;
    let joined = remote.join(&issued.token).await;
    // If these calls fail, the invitation expires.
    if let (Some(id), Ok(open)) = (&issued.id, client.invitations().await)
        && open.data.invitations.iter().any(|row| row.id == *id)
    {
        let _ = client.revoke_invitation(id).await;
    }
    joined
}

async fn wait_until_up(client: &Client, destination: &str, id: &str) -> Result<MachineRow, Failure> {
    loop {
        let machines = client.machines().await?.data.machines;
        if let Some(machine) = machines.iter().find(|row| row.id == id) {
            match machine.state.as_str() {
                "left" => {
                    return Err(Failure::new(Exit::Refused, format!("{destination} was removed from this cluster"))
                        .hint("stop rialtod there, move its data directory away, and run this command again"));
                }
                "down" | "suspect" => {}
                _ => {
                    if machines.iter().any(|row| row.name == machine.name && row.id != id && row.state != "left") {
                        let remedy = "set `name` in /etc/rialto/rialtod.toml there and restart rialtod";
                        report(format!("warning: another machine is also named {}; {remedy}", machine.name));
                    }
                    return Ok(machine.clone());
                }
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

//! The part of `rialto machine add` that gives a computer without a cluster its first machine and its context.
//!
//! # Invariants
//!
//! - Only what is stored on this computer decides that it has no cluster. An unreachable peer never does.
//! - A machine that already has a cluster is preferred to a bare one. A repetition therefore continues with the cluster
//!   of an interrupted command, in any order of the machines.

use rialto_client::ssh::{Address, Machine};

use super::add::install;
use super::remote::{Installation, Remote};
use crate::args::{AddMachine, EndpointArgs};
use crate::contexts::Contexts;
use crate::exit::{Exit, Failure};
use crate::output::report;
use crate::peer::{self, variable};
use crate::ssh_context::{MACHINES_MAX, SshContext};

/// The name of the first context, unless the user gives one.
const FIRST_CONTEXT: &str = "main";

/// The cluster to which the command adds its machines.
pub enum Target {
    /// The one that any other command would use, with the name of its context.
    Selected(Option<String>),
    /// The one of a context that an earlier run of this command has created.
    Resumed(String),
    /// A new one, with the name for its context.
    New(String),
}

pub fn target(endpoint: &EndpointArgs, add: &AddMachine) -> Result<Target, Failure> {
    let has_flag = endpoint.context.is_some() || endpoint.api.is_some() || endpoint.socket.is_some();
    if let Some(name) = &add.new_cluster {
        if has_flag {
            return Err(Failure::usage("--new-cluster cannot be used with --context, --api or --socket"));
        }
        return named_target(name, add);
    }

    let selected = peer::selected_context(endpoint)?;
    let has_variable = ["RIALTO_CONTEXT", "RIALTO_API", "RIALTO_SOCKET"].iter().any(|name| variable(name).is_some());
    if selected.is_some() || has_flag || has_variable || peer::is_cluster_machine() {
        return Ok(Target::Selected(selected));
    }
    if !Contexts::load()?.contexts.is_empty() {
        let hint = "select a cluster with `rialto context use NAME`, or create another with --new-cluster NAME";
        return Err(Failure::new(Exit::NoPeer, "no context is selected; nothing was changed").hint(hint));
    }
    Ok(Target::New(FIRST_CONTEXT.into()))
}

fn named_target(name: &str, add: &AddMachine) -> Result<Target, Failure> {
    let all = Contexts::load()?;
    if !all.contexts.contains_key(name) {
        return Ok(Target::New(name.into()));
    }

    let known = all.ssh(name).map(|context| context.machines.as_slice()).unwrap_or_default();
    for destination in add.destinations() {
        let address = machine_at(destination, add)?.address;
        if known.iter().any(|machine| machine.address == address) {
            return Ok(Target::Resumed(name.into()));
        }
    }
    let hint = format!("choose another name, or add the machines to that cluster with --context {name}");
    Err(Failure::new(Exit::Refused, format!("context {name} already exists")).hint(hint))
}

/// Returns a context's entry for a destination, with the SSH options of the command line.
pub fn machine_at(destination: &str, add: &AddMachine) -> Result<Machine, Failure> {
    let address = Address::of_destination(destination, add.port).map_err(|error| Failure::usage(error.to_string()))?;
    // Later commands run in other directories. `ssh` expands a leading tilde itself.
    let identity = match &add.identity {
        Some(path) if !path.starts_with("~") => Some(std::path::absolute(path)?),
        other => other.clone(),
    };
    Ok(Machine { address, id: None, identity, options: add.ssh_option.clone() })
}

/// Starts a peer on one of the machines, and stores the context `name` for its cluster as the current one.
pub async fn found(name: &str, remotes: &mut [Remote], add: &AddMachine) -> Result<(), Failure> {
    let mut installations = Vec::new();
    for remote in remotes.iter_mut() {
        installations.push(remote.describe().await?);
    }
    let first = first_machine(&installations);
    let remote = &mut remotes[first];
    let destination = remote.destination.clone();

    // A running peer keeps its version, as any member does.
    match &installations[first] {
        Installation::Absent => {
            install(remote, add).await?;
            report(format!("creating a cluster on {destination}"));
        }
        Installation::Stopped => {
            if add.package.is_some() {
                install(remote, add).await?;
            }
            report(format!("starting the peer of {destination}"));
        }
        Installation::Running(_) => report(format!("{destination} already has a cluster")),
    }
    remote.start().await?;
    authorize(remote).await?;

    let context = SshContext::discover(vec![machine_at(&destination, add)?]).await?;
    Contexts::update(|all| {
        // Another command may have taken the name.
        if all.contexts.contains_key(name) && all.ssh(name).is_none_or(|other| other.cluster != context.cluster) {
            let failure = Failure::new(Exit::Refused, format!("context {name} already exists"));
            return Err(failure.hint("repeat the command with another name in --new-cluster"));
        }
        // The user would take that cluster for a new one, and the other machines would join it.
        let has_cluster = |other: &str| all.ssh(other).is_some_and(|other| other.cluster == context.cluster);
        if let Some(other) = all.contexts.keys().find(|other| *other != name && has_cluster(other.as_str())) {
            let message = format!("{destination} belongs to the cluster of context {other}; no cluster was created");
            let hint = format!("leave that machine out, or add the others to its cluster with --context {other}");
            return Err(Failure::new(Exit::Refused, message).hint(hint));
        }

        all.insert_ssh(name, context);
        all.current = Some(name.into());
        Ok(())
    })?;
    report(format!("added context {name}, which is the current context"));
    Ok(())
}

/// Returns the index of the machine whose cluster the others join.
fn first_machine(installations: &[Installation]) -> usize {
    let rank = |installation: &Installation| match installation {
        Installation::Running(machines) if machines.iter().any(|row| row.this && row.state == "left") => 4,
        Installation::Running(machines) if machines.iter().any(|row| !row.this && row.state != "left") => 0,
        Installation::Running(_) => 1,
        // Its data directory may hold a cluster.
        Installation::Stopped => 2,
        Installation::Absent => 3,
    };
    (0..installations.len()).min_by_key(|index| rank(&installations[*index])).unwrap_or_default()
}

/// Adds a member of the cluster to the SSH context `name`, so that commands can move to it.
pub async fn record(name: &str, remote: &mut Remote, id: &str, add: &AddMachine) -> Result<(), Failure> {
    let machine = Machine { id: Some(id.into()), ..machine_at(&remote.destination, add)? };
    let Some(mut context) = Contexts::load()?.ssh(name).cloned() else { return Ok(()) };
    if context.machines.contains(&machine) {
        return Ok(());
    }
    if !context.add(machine.clone()) {
        report(format!("context {name} keeps its {MACHINES_MAX} machines, and does not use {}", machine.address));
        return Ok(());
    }

    authorize(remote).await?;
    // Otherwise the user would learn only in an incident that the machine is of no use to the context.
    if let Err(failure) = SshContext::discover(vec![machine.clone()]).await {
        report(format!("warning: context {name} cannot use the machine yet: {}", failure.message));
    }
    Contexts::update(|all| {
        if let Some(mut current) = all.ssh(name).filter(|current| current.cluster == context.cluster).cloned() {
            current.add(machine);
            all.insert_ssh(name, current);
        }
        Ok(())
    })
}

/// Lets a user who has `sudo` open the peer's socket, as the context must.
async fn authorize(remote: &mut Remote) -> Result<(), Failure> {
    if let Some(user) = remote.authorize().await? {
        report(format!("added {user} to the group rialto on {}, which may use the peer", remote.destination));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::Installation::{Absent, Stopped};
    use super::*;

    /// A running peer that lists machines in these states, beginning with its own.
    fn running(states: &[&str]) -> Installation {
        let row = |(index, state): (usize, &&str)| {
            json!({
                "name": "m", "id": "0", "state": state, "this": index == 0, "cpu_millis": 0, "memory_bytes": 0,
                "cpu_millis_free": 0, "memory_bytes_free": 0, "labels": {}, "version": "", "age_seconds": 0,
            })
        };
        Installation::Running(serde_json::from_value(states.iter().enumerate().map(row).collect()).unwrap())
    }

    #[test]
    fn an_existing_cluster_is_preferred_to_a_new_one() {
        assert_eq!(first_machine(&[Absent, Absent]), 0);
        assert_eq!(first_machine(&[Absent, Stopped]), 1);
        assert_eq!(first_machine(&[Stopped, running(&["alive"])]), 1);
        assert_eq!(first_machine(&[running(&["alive", "left"]), running(&["alive", "down"])]), 1);
        assert_eq!(first_machine(&[running(&["left", "alive"]), Absent]), 1);
    }
}

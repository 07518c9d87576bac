//! Contexts that reach their cluster over SSH.

use rialto_client::ssh::{self, Address, Connected, Machine, Standing};
use rialto_client::{Client, Error};
use serde::{Deserialize, Serialize};

use crate::contexts::Contexts;
use crate::exit::{Exit, Failure};
use crate::output::report;

/// The maximum number of machines in a context. It limits the time that a command spends on dead ones.
pub const MACHINES_MAX: usize = 8;

/// A cluster, and the machines through which the user reaches it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SshContext {
    /// The ID of the cluster.
    pub cluster: String,
    /// The machine that was used last comes first.
    pub machines: Vec<Machine>,
}

impl SshContext {
    /// Logs in to every machine. All that answer must belong to one cluster, and at least one must answer.
    pub async fn discover(machines: Vec<Machine>) -> Result<Self, Failure> {
        let mut context: Option<Self> = None;
        let mut silent = Vec::new();
        let mut reasons = Vec::new();
        for mut machine in machines {
            let Connected { chosen, skipped, .. } = ssh::connect(vec![machine.clone()], None, None, show).await;
            let Some((_, standing)) = chosen else {
                silent.push(machine);
                reasons.extend(skipped);
                continue;
            };

            let context =
                context.get_or_insert_with(|| Self { cluster: standing.cluster.clone(), machines: Vec::new() });
            if context.cluster != standing.cluster {
                let message =
                    format!("{} and {} belong to different clusters", context.machines[0].address, machine.address);
                return Err(Failure::new(Exit::Refused, message).hint("create a context for each cluster"));
            }
            machine.id = Some(standing.machine);
            context.machines.push(machine);
        }

        let Some(mut context) = context else { return Err(Error::NoPeer(reasons).into()) };
        reasons.iter().for_each(|reason| report(format!("warning: {reason}")));
        context.machines.extend(silent);
        Ok(context)
    }

    /// Adds a machine, or replaces the one at its address. Returns false if the context is full.
    pub fn add(&mut self, machine: Machine) -> bool {
        match self.machines.iter().position(|known| known.address == machine.address) {
            Some(index) => self.machines[index] = machine,
            None if self.machines.len() < MACHINES_MAX => self.machines.push(machine),
            None => return false,
        }
        true
    }

    /// Applies the answer of the machine at `index`, and returns the machines that have left the cluster.
    fn learn(&mut self, index: usize, standing: &Standing) -> Vec<Machine> {
        self.machines[index].id = Some(standing.machine.clone());
        // The next command then does not wait for a dead machine again.
        self.machines[..=index].rotate_right(1);

        let is_removed = |machine: &mut Machine| machine.id.as_ref().is_some_and(|id| standing.removed.contains(id));
        self.machines.extract_if(.., is_removed).collect()
    }
}

/// Connects through a stored context, and stores what the cluster reports about its machines.
pub async fn client(name: &str, stored: &SshContext, token: Option<String>) -> Client {
    let connected = connect(stored.machines.clone(), Some(stored.cluster.clone()), token).await;
    let Some((index, standing)) = &connected.chosen else { return connected.client };

    let mut context = stored.clone();
    for machine in context.learn(*index, standing) {
        report(format!("{} was removed from the cluster, so context {name} does not use it any more", machine.address));
    }
    if context != *stored {
        let saved = Contexts::update(|all| {
            // Another command may have changed or removed the context.
            if all.ssh(name) == Some(stored) {
                all.insert_ssh(name, context);
            }
            Ok(())
        });
        if let Err(failure) = saved {
            report(format!("warning: context {name} is out of date: {}", failure.message));
        }
    }
    connected.client
}

/// Connects to the first usable machine, and warns of those that it has passed over.
pub async fn connect(machines: Vec<Machine>, cluster: Option<String>, token: Option<String>) -> Connected {
    let connected = ssh::connect(machines, cluster, token, show).await;
    if connected.chosen.is_some() {
        connected.skipped.iter().for_each(|reason| report(format!("warning: skipped {reason}")));
    }
    connected
}

/// Parses the `ssh://` addresses of a command line, and leaves out repetitions.
pub fn parse<'a>(addresses: impl IntoIterator<Item = &'a str>) -> Result<Vec<Machine>, Failure> {
    let mut machines: Vec<Machine> = Vec::new();
    for text in addresses {
        // The usual error would quote the token in a connect string.
        if text.starts_with("rialto-connect") {
            return Err(Failure::usage("give either one connect string or ssh:// addresses"));
        }
        let address = text.parse::<Address>().map_err(|error| Failure::usage(error.to_string()))?;
        if machines.iter().all(|machine| machine.address != address) {
            machines.push(address.into());
        }
    }

    if machines.len() > MACHINES_MAX {
        return Err(Failure::usage(format!("give at most {MACHINES_MAX} ssh:// addresses")));
    }
    Ok(machines)
}

fn show(message: &str) {
    report(message);
}

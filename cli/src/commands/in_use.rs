//! Warns before the removal of an object that is in use, and asks for confirmation on a terminal.

use rialto_client::{Client, Error};
use rialto_protocol::api::{Dependents, ErrorCode, ObjectKind};

use crate::exit::Failure;
use crate::output::{one_line, report};
use crate::prompt;

/// An object that is about to be removed.
#[derive(Clone, Copy)]
pub struct Removal<'a> {
    pub kind: ObjectKind,
    pub name: &'a str,
    /// The machine that selects among volumes of one name.
    pub machine: Option<&'a str>,
    /// Whether a machine is removed by force.
    pub force: bool,
}

impl<'a> Removal<'a> {
    pub fn of(kind: ObjectKind, name: &'a str) -> Self {
        Self { kind, name, machine: None, force: false }
    }

    pub async fn dependents(self, client: &Client) -> Result<Dependents, Failure> {
        match client.dependents(self.kind, self.name, self.machine, self.force).await {
            Ok(answer) => Ok(answer.data),
            // A peer of protocol 2 lacks the route. If the object is missing, the removal itself reports that.
            Err(error) if error.code() == Some(ErrorCode::NotFound) => Ok(Dependents::default()),
            Err(Error::Unreadable { .. }) => Ok(Dependents::default()),
            Err(error) => Err(error.into()),
        }
    }

    /// Prints the warnings about an object that has no users.
    pub async fn warn_if_unused(self, client: &Client) -> Result<(), Failure> {
        let found = self.dependents(client).await?;
        for warning in found.warnings.iter().filter(|_| found.dependents.is_empty()) {
            report(format!("warning: {}", one_line(warning)));
        }
        Ok(())
    }

    /// Prints the object's users and any other warnings. Returns whether it has users.
    pub async fn warn(self, client: &Client) -> Result<bool, Failure> {
        Ok(self.report(&self.dependents(client).await?))
    }

    fn report(self, found: &Dependents) -> bool {
        let (kind, name, is_used) = (self.kind.name(), self.name, !found.dependents.is_empty());
        let relation = if self.kind == ObjectKind::App { "shares resources with" } else { "is in use by" };
        let users = is_used.then(|| format!("{kind} {name} {relation} {}", found.names()));
        for warning in users.iter().chain(&found.warnings) {
            report(format!("warning: {}", one_line(warning)));
        }
        is_used
    }

    /// Warns, and asks for confirmation if the object has users.
    pub async fn confirm(self, client: &Client, yes: bool) -> Result<(), Failure> {
        self.confirm_with(&self.dependents(client).await?, yes)
    }

    /// Like [`Removal::confirm`], for a caller that has the object's users already.
    pub fn confirm_with(self, found: &Dependents, yes: bool) -> Result<(), Failure> {
        match self.report(found) {
            true => prompt::confirm(&format!("remove {} {} anyway?", self.kind.name(), self.name), yes),
            false => Ok(()),
        }
    }
}

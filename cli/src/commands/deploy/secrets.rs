//! Reads the secrets that a Compose file refers to and stores them in the cluster, separately from the app.

use std::path::Path;

use rialto_client::Client;
use rialto_protocol::compose::ToSet;
use rialto_protocol::model::volume::Content;

use crate::commands::secret;
use crate::exit::{Exit, Failure};
use crate::output::report;

/// The cluster-wide names and the values of the secrets to set before a deploy.
pub type Secrets = Vec<(String, Vec<u8>)>;

/// Reads each secret from the source that the Compose file specifies.
pub fn load(to_set: &ToSet, app: &str) -> Result<Secrets, Failure> {
    to_set.iter().map(|(name, content)| Ok((name.of(app), source(content)?))).collect()
}

/// Stores the secrets. Running tasks keep the values that they started with.
pub async fn set(client: &Client, secrets: Secrets) -> Result<(), Failure> {
    for (name, bytes) in secrets {
        if client.set_secret(&name, &bytes).await?.data.changed {
            report(format!("updated secret {name}"));
        }
    }
    Ok(())
}

fn source(content: &Content) -> Result<Vec<u8>, Failure> {
    match content {
        Content::File(name) => secret::read(Path::new(name)),
        Content::Text(text) => Ok(text.clone().into_bytes()),
        Content::Variable(name) => {
            let failure =
                Failure::new(Exit::Refused, format!("cannot read a secret from the variable {name}: it is not set"));
            Err(failure.hint("set it in the shell, or in a .env file next to the Compose file"))
        }
        Content::Sealed(name) => Err(Failure::new(Exit::Refused, format!("secret {name:?} is already encrypted"))),
    }
}

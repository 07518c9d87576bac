//! Refuses without a peer what every cluster would refuse.

use rialto_protocol::compose::check_offline;
use rialto_protocol::model::volume::{Content, SECRET_BYTES_MAX};

use super::file::LoadedApp;
use super::secrets;
use crate::exit::{Exit, Failure};
use crate::output::one_line;

/// Checks an app whose local paths are resolved. Returns a note for each secret whose source is absent, because files
/// are often validated where the secrets are not kept.
pub fn check(loaded: &LoadedApp) -> Result<Vec<String>, Failure> {
    if let Err(fault) = check_offline(&loaded.app, &loaded.spec) {
        let place = fault.place.strip_prefix("spec.").map(|place| format!("{place}: ")).unwrap_or_default();
        let failure = refused(&format!("{place}{}", fault.message));
        return Err(fault.hint.into_iter().fold(failure, Failure::hint));
    }
    let mut notes = Vec::new();
    for (name, content) in &loaded.secrets {
        let name = name.of(&loaded.app);
        match secrets::source(content) {
            Ok(value) if (1..=SECRET_BYTES_MAX).contains(&value.len()) => {}
            Ok(_) => return Err(refused(&format!("secret {name} must be 1 to {SECRET_BYTES_MAX} bytes long"))),
            Err(failure) if failure.exit == Exit::NotFound || matches!(content, Content::Variable(_)) => {
                notes.push(one_line(&format!("a deploy would be refused without secret {name}: {}", failure.message)));
            }
            Err(failure) => return Err(refused(&failure.message)),
        }
    }
    Ok(notes)
}

fn refused(reason: &str) -> Failure {
    Failure::new(Exit::Refused, one_line(&format!("a deploy would be refused: {reason}")))
}

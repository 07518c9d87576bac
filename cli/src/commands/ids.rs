//! Shows and revokes the IDs of invitations and tokens.

use serde::Serialize;

use crate::exit::Failure;
use crate::output::Output;

/// The number of digits shown of an ID.
const ID_DIGITS: usize = 12;

pub fn short(id: &str) -> &str {
    id.get(..ID_DIGITS).unwrap_or(id)
}

/// Revokes each of `names`. A failure does not keep the others from being revoked.
pub async fn revoke_each<T: Serialize>(
    out: Output,
    names: &[String],
    revoke: impl AsyncFn(&str) -> Result<T, Failure>,
) -> Result<(), Failure> {
    let (mut all, mut exit) = (Vec::new(), None);
    for name in names {
        match revoke(name.trim()).await {
            Ok(revoked) => all.push(revoked),
            Err(failure) => {
                failure.print();
                exit = exit.or(Some(failure.exit));
            }
        }
    }
    out.data(&all, String::new)?;
    exit.map_or(Ok(()), |exit| Err(Failure::silent(exit)))
}

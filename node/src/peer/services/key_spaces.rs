//! Names a key space of the lock group on a stream to a voter, and deletes the key spaces of removed namespaces.

use std::io;
use std::time::Duration;

use rialto_locks::KeySpace;
use rialto_node_runner::{Failure, OrClosed, succeeded};
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::time::sleep;

use super::locks::{IN_NAMESPACE, Locks};

/// The interval at which the leader looks for the key spaces of removed namespaces.
const SWEEP_INTERVAL: Duration = Duration::from_secs(2);

/// The bytes that precede the type of a stream for this key space. There are none for `default`.
pub(super) fn preamble(space: &KeySpace) -> Vec<u8> {
    let Some((name, incarnation)) = space.tenant() else { return Vec::new() };
    // A namespace's name is a DNS label, so its length fits in a byte.
    [&[IN_NAMESPACE, name.len() as u8][..], name.as_bytes(), &incarnation.to_be_bytes()].concat()
}

/// Reads the rest of a [`preamble`] after its first byte.
pub(super) async fn read_preamble(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<KeySpace> {
    let mut name = vec![0; stream.read_u8().await?.into()];
    stream.read_exact(&mut name).await?;
    let space = KeySpace::of(&String::from_utf8(name).map_err(io::Error::other)?, stream.read_u64().await?);
    if space.tenant().is_some() { Ok(space) } else { Err(io::Error::other("the stream names an invalid namespace")) }
}

impl Locks {
    /// Deletes the key spaces of removed namespaces while this peer leads the group.
    pub(super) async fn sweep_key_spaces(&self) -> Result<(), Failure> {
        let mut status = self.group.changes();
        loop {
            succeeded();
            status.wait_for(|status| status.leader != 0 && status.leader == status.node).await.or_closed()?;
            for space in self.removed_key_spaces().await.unwrap_or_default() {
                if let Err(error) = self.group.remove_key_space(space.clone()).await {
                    tracing::debug!(%error, "cannot delete the keys of a removed namespace; retrying");
                    break;
                }
                let namespace = space.tenant().map(|(name, _)| name);
                tracing::info!(namespace, "deleted the lock store of a removed namespace");
            }
            sleep(SWEEP_INTERVAL).await;
        }
    }

    /// Only a higher incarnation proves a removal. A namespace that this peer does not know may be new.
    async fn removed_key_spaces(&self) -> Option<Vec<KeySpace>> {
        let stored = self.group.look(|replica| replica.store().spaces().map(|(space, _)| space.clone()).collect());
        let mut stored: Vec<KeySpace> = stored.await.ok().filter(|stored: &Vec<KeySpace>| !stored.is_empty())?;
        let removed = self.handle.view(move |view| {
            stored.retain(|space| space.tenant().is_some_and(|(name, own)| own < u64::from(view.incarnation_of(name))));
            stored
        });
        removed.await
    }
}

#[cfg(test)]
mod tests {
    use rialto_protocol::model::app::NAMESPACE;

    use super::*;

    #[tokio::test]
    async fn a_preamble_names_a_namespace_and_no_other_key_space() {
        let team = KeySpace::of("team", 2);
        assert_eq!(preamble(&team), b"n\x04team\0\0\0\0\0\0\0\x02");
        assert_eq!(read_preamble(&mut &preamble(&team)[1..]).await.unwrap(), team);
        assert!(preamble(&KeySpace::of(NAMESPACE, 0)).is_empty());
        for mut invalid in [&b"\x04te"[..], b"\0\0\0\0\0\0\0\0\0", b"\x07_rialto\0\0\0\0\0\0\0\0"] {
            assert!(read_preamble(&mut invalid).await.is_err());
        }
    }
}

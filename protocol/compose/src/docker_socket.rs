//! Parses `use_api_socket`, and gives mounts of the Docker socket their fallback.

use std::collections::BTreeMap;

use super::container::switch;
use super::parse::{Reader, join};
use super::tree::{Entry, Position};
use crate::model::Mounts;
use crate::model::docker_socket::DOCKER_SOCKET;
use crate::model::volume::Bind;

/// Completes the mounts of the service at `at`, after its `volumes` have been read.
pub fn read(
    reader: &mut Reader,
    level: &mut BTreeMap<&'static str, Entry>,
    at: Position,
    path: &str,
    mounts: &mut Mounts,
) {
    if let Some(entry) = level.remove("use_api_socket")
        && reader.value(&entry.value, &join(path, "use_api_socket"), switch) == Some(true)
        && mounts.binds.iter().all(|bind| bind.path != DOCKER_SOCKET)
    {
        mounts.binds.push(Bind { host: DOCKER_SOCKET.into(), path: DOCKER_SOCKET.into(), ..Bind::default() });
    }
    mounts.add_docker_fallback();
    if let Some(message) = mounts.docker_notice() {
        reader.depends(at, path, message);
    }
}

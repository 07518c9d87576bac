//! Maps namespaces to key spaces of the lock group.

use rialto_locks::KeySpace;
use rialto_node_driver::handle::Handle;
use rialto_protocol::model::app::NAMESPACE;

/// Returns the key space of a namespace, or `None` if this peer knows no such namespace.
pub async fn key_space_of(handle: &Handle, namespace: &str) -> Option<KeySpace> {
    if namespace == NAMESPACE {
        return Some(KeySpace::default());
    }
    let name = namespace.to_owned();
    let incarnation = handle.view(move |view| view.namespace(&name).map(|found| found.incarnation));
    Some(KeySpace::of(namespace, incarnation.await??.into()))
}

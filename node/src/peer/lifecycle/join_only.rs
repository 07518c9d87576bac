//! `rialtod join`: makes a data directory that of a member, without running a peer.

use std::time::Duration;

use rialto_node_base::invitation::Invitation;
use rialto_node_mesh as mesh;
use rialto_node_mesh::Mesh;
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::model::Range;

use super::bootstrap::{self, StartMode};
use super::data_dir::DataDir;
use super::join::Joining;
use super::{integrity, task_range};
use crate::config::Config;
use crate::peer::PeerError;
use crate::peer::services::place;
use crate::peer::warnings::Warnings;

/// How long to retry.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Joins the cluster of `token`, unless the machine already belongs to it. Returns the machine's id.
pub async fn join_only(config: Config, data_dir: DataDir, token: String) -> Result<PeerId, PeerError> {
    let cluster = Invitation::parse(&token)?.cluster;
    if let Some(configured) = config.join.as_deref().map(Invitation::parse).transpose()?
        && configured.cluster != cluster
    {
        // The next start would leave the new cluster again.
        let other = configured.cluster;
        let reason = format!("its settings have a token of cluster {other}; remove `join` or RIALTO_JOIN from them");
        return Err(PeerError::NotAdmitted(reason));
    }
    let mut config = Config { join: Some(token), ..config };
    integrity::check_identity(&data_dir, &Warnings::default())?;
    let mode = bootstrap::start_mode(&config, &data_dir)?;
    let has_chosen = config.task_range != Some(Range::DEFAULT);
    task_range::settle(&mut config, has_chosen, data_dir.path(), &mode, &Warnings::default()).await?;
    let (identity, invitation) = match mode {
        StartMode::Joiner { identity, invitation } => (identity, invitation),
        StartMode::Member { identity, .. } | StartMode::Founder { identity, .. } => return Ok(identity.peer()),
    };
    let settings = mesh::Config { identity, listen: config.listen, cluster: None, data: data_dir.path().into() };
    let (mesh, _events) = Mesh::start(settings).await?;
    place::describe_joiner(&config, false, &mesh);
    let joining = Joining::new(&mesh, &invitation, config.join.as_deref(), &config.bootstrap);
    let joined = joining.run(&data_dir, Some(JOIN_TIMEOUT)).await;
    // This writes the address cache, from which the first start finds a member.
    mesh.shutdown().await;
    joined.map(|_| mesh.peer())
}

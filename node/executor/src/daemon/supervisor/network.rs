//! Provides the network namespace in which a task's shim starts.

use futures::FutureExt;
use futures::future::BoxFuture;
use rialto_data::base::ids::ClaimId;
use rialto_data::model::TaskSpec;
use rialto_node_network::namespace::Namespace;

use super::Supervisor;
use crate::start_fault::of_machine;

/// Connects a new namespace to the task network.
pub(super) type Connect = BoxFuture<'static, Result<(), String>>;

impl Supervisor {
    /// Waits for the network rules of a task that has its own address.
    pub(super) async fn admit(&self, claim: ClaimId, spec: &TaskSpec) -> Result<(), String> {
        let own = spec.address.filter(|_| spec.network_of.is_none());
        let Some((network, address)) = self.config.network.as_ref().zip(own) else { return Ok(()) };
        network.admit(claim, &spec.task.app.namespace, address).await.map_err(of_machine)
    }

    /// Creates or opens the network namespace of a task. There is none for a task on the host network.
    pub(super) async fn namespace_for(
        &self,
        claim: ClaimId,
        spec: &TaskSpec,
    ) -> Result<(Option<Namespace>, Option<Connect>), String> {
        let options = &spec.container.network;
        if let Some(owner) = spec.network_of {
            let shim = self.dir(owner).read_shim_info().ok().map(|info| info.shim);
            let namespace = shim.and_then(Namespace::of).ok_or("the task whose network it shares has ended")?;
            return Ok((Some(namespace), None));
        }
        if options.disabled {
            let created = Namespace::with_loopback().await;
            let namespace =
                created.map_err(|error| of_machine(format!("cannot create the task's network namespace: {error}")))?;
            return Ok((Some(namespace), None));
        }
        let Some(address) = spec.address else {
            return match options.internal {
                true => Err("an internal network needs task networking, which is disabled on this machine".into()),
                false => Ok((None, None)),
            };
        };
        let network = self.config.network.clone().ok_or_else(|| {
            of_machine("the task has its own address, but task networking is now disabled on this machine")
        })?;
        let (namespace, link) = network.begin_attach(claim, address).await.map_err(of_machine)?;
        let is_internal = options.internal;
        let connect = async move {
            let namespace = link.await?;
            if is_internal {
                network.make_internal(&namespace, address).await?;
            }
            network.keep(claim, namespace);
            Ok(())
        };
        Ok((Some(namespace), Some(connect.boxed())))
    }
}

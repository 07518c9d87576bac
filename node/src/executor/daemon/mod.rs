//! The part of the executor that runs in the daemon.

mod adopt;
pub(super) mod config;
pub mod deadlines;
mod etc;
mod health;
pub mod logs;
pub(super) mod messages;
mod null;
mod port_readiness;
mod resolv_conf;
pub(super) mod sessions;
mod shim_client;
pub(super) mod stats;
mod supervisor;
mod task_table;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::executor::images::{Fetch, Images};
use config::Config;
use logs::LogStore;
use messages::{Order, Told};
use sessions::Sessions;
use supervisor::Containers;

/// Runs tasks. Dropping it leaves containers running, for the next one to adopt.
pub struct Executor(Kind);

enum Kind {
    Container(Arc<Containers>),
    Null(mpsc::UnboundedSender<Order>),
}

impl Executor {
    /// Runs tasks in containers. To be called within a tokio runtime.
    pub fn container(
        config: Config,
        images: Images,
        fetch: Arc<dyn Fetch>,
        reports: mpsc::Sender<Told>,
    ) -> io::Result<Self> {
        let containers = Arc::new(Containers::new(config, images, fetch, reports)?);
        adopt::adopt(&containers)?;
        Ok(Self(Kind::Container(containers)))
    }

    /// Pretends to. To be called within a tokio runtime.
    pub fn null(reports: mpsc::Sender<Told>) -> Self {
        // Its length is bounded by the claims of this machine, as the market bounds them.
        let (orders, received) = mpsc::unbounded_channel();
        tokio::spawn(null::run(received, reports));
        Self(Kind::Null(orders))
    }

    /// Gives an order; it is carried out in the background.
    pub fn order(&self, order: Order) {
        match &self.0 {
            Kind::Container(containers) => containers.order(order),
            // It ends with its reports' receiver: then nobody wants to know.
            Kind::Null(orders) => drop(orders.send(order)),
        }
    }

    /// The logs of its tasks; the null executor has none.
    pub fn logs(&self) -> Option<LogStore> {
        match &self.0 {
            Kind::Container(containers) => Some(containers.logs()),
            Kind::Null(_) => None,
        }
    }

    /// The images of this machine; the null executor has none.
    pub fn images(&self) -> Option<&Images> {
        match &self.0 {
            Kind::Container(containers) => Some(&containers.images),
            Kind::Null(_) => None,
        }
    }

    /// Whether no task of this machine lives.
    pub fn is_idle(&self) -> bool {
        match &self.0 {
            Kind::Container(containers) => containers.roll.alive().is_empty(),
            Kind::Null(_) => true,
        }
    }

    /// Sessions with its containers; the null executor has none.
    pub fn sessions(&self) -> Option<Sessions> {
        match &self.0 {
            Kind::Container(containers) => Some(Sessions(containers.clone())),
            Kind::Null(_) => None,
        }
    }

    /// Ends every task, and waits until the last container is gone.
    pub async fn stop_all(&self, grace_ms: u64) {
        if let Kind::Container(containers) = &self.0 {
            containers.stop_all(Instant::now() + Duration::from_millis(grace_ms)).await;
        }
    }
}

impl Drop for Executor {
    fn drop(&mut self) {
        if let Kind::Container(containers) = &self.0 {
            containers.quit.cancel();
        }
    }
}

//! Reports the machine's description, load and disk state to the brain, at startup and periodically. It also
//! replenishes the reserve of disk space.

use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rialto_node_base::host::{available_bytes, is_disk_full};
use rialto_node_base::reserve;
use rialto_node_driver::counters::Counters;
use rialto_node_images::{Images, platform};
use rialto_node_mesh::Mesh;
use rialto_node_runner::{Failure, Name, OrClosed, succeeded};
use rialto_protocol::event::{Description, Request};
use rialto_protocol::model::constraint::{ARCHITECTURE, BUILDAH};
use rialto_protocol::model::hardware::Host;
use rialto_protocol::model::{Executor, Range, Resources};
use rialto_protocol::{Event, Input};
use tokio::time::MissedTickBehavior;

use super::builder_version::BuilderVersion;
use super::flaps::Flaps;
use crate::config::Config;
use crate::machine::{self, Load};
use crate::peer::adapters::images::names;
use crate::peer::context::Context;

/// Interval between measurements.
const MEASURE_INTERVAL: Duration = Duration::from_secs(10);
/// Interval between checks of the disk. A change causes a measurement at once.
const DISK_INTERVAL: Duration = Duration::from_secs(2);

/// Builds this machine's description.
pub struct Describe {
    config: Config,
    listen: SocketAddr,
    capacity: Resources,
    executor: Executor,
    /// The range that task addresses come from.
    network: Option<Range>,
    builder: BuilderVersion,
}

impl Describe {
    /// `port` is the port that the mesh has bound.
    pub fn new(config: &Config, port: u16, executor: Executor, network: Option<Range>) -> Self {
        let listen = SocketAddr::new(config.listen.ip(), port);
        let capacity = match executor {
            Executor::None(_) => Resources::of(0, 0),
            Executor::Container | Executor::Null => machine::capacity(config),
        };
        Self { config: config.clone(), listen, capacity, executor, network, builder: BuilderVersion::default() }
    }

    /// Notices a new or changed buildah, if this machine runs containers.
    pub async fn refresh_builder(&self) {
        if matches!(self.executor, Executor::Container) {
            self.builder.refresh().await;
        }
    }

    /// Identifies the host, so that the brain can tell it from a clone.
    pub fn host(&self) -> Host {
        super::hardware::host(&self.config.data, &self.now())
    }

    /// Returns the current description. Addresses can change while the peer runs.
    pub fn now(&self) -> Description {
        let mut labels = self.config.labels.clone();
        labels.entry(ARCHITECTURE.into()).or_insert_with(|| platform::architecture().into());
        labels.extend(self.builder.label().map(|version| (BUILDAH.to_string(), version)));
        Description {
            name: self.config.name.clone(),
            addresses: machine::addresses(&self.config, self.listen),
            labels,
            capacity: self.capacity.clone(),
            allows: self.config.allow.clone(),
            version: env!("CARGO_PKG_VERSION").into(),
            executor: self.executor.clone(),
            network: self.network,
        }
    }
}

/// What the worker measures.
pub struct Monitor {
    pub describe: Arc<Describe>,
    pub images: Option<Images>,
    pub mesh: Mesh,
    /// They get the mesh's counts of refused input.
    pub counters: Counters,
}

pub fn start(cx: &Context, monitor: Monitor) {
    let reported = monitor.describe.now();
    cx.lasting()
        .supervise(Name::Host, (monitor, reported), |cx, (monitor, reported)| Box::pin(measure(cx, monitor, reported)));
}

async fn measure(cx: &Context, monitor: &Monitor, reported: &mut Description) -> Result<(), Failure> {
    let Monitor { describe, images, mesh, counters } = monitor;
    let mut load = Load::default();
    // The first tick repeats the host, which may have changed since the start.
    let mut identified = None;
    let mut ticks = tokio::time::interval(MEASURE_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut disk_full = false;
    let mut flaps = Flaps::new();
    loop {
        tokio::select! {
            _ = ticks.tick() => {}
            () = disk_change(&describe.config.data, disk_full) => {}
        }
        counters.set(mesh.counters().refused());
        reserve::replenish(&describe.config.data);
        disk_full = is_disk_full(&describe.config.data);
        let images = images.as_ref().map(names).unwrap_or_default();
        let measured = Event::Measured { load_millis: load.look(), images, disk_full };
        report_free_space(cx);
        cx.events.send(measured).await.or_closed()?;
        succeeded();
        flaps.settle().await;
        let host = describe.host();
        if identified.replace(host.clone()).as_ref() != Some(&host) {
            cx.handle.tell(Request::Identify(host)).await;
        }
        describe.refresh_builder().await;
        let description = describe.now();
        if description != *reported {
            tracing::info!(addresses = ?description.addresses, "machine description changed");
            let _ = cx.handle.request(Request::Describe(description.clone())).await;
            *reported = description;
        }
    }
}

/// Tells the brain how much space the disks of the data directory and of the volumes have left.
pub fn report_free_space(cx: &Context) {
    let volumes = cx.data.join("volumes");
    let device = |path: &Path| std::fs::metadata(path).ok().map(|found| found.dev());
    if device(&volumes) != device(&cx.data)
        && let Some(bytes) = available_bytes(&volumes)
    {
        let _ = cx.inputs.try_send(Input::VolumeDiskFree(bytes));
    }

    if let Some(bytes) = available_bytes(&cx.data) {
        // If the brain is busy, it gets the next measurement.
        let _ = cx.inputs.try_send(Input::DiskFree(bytes));
    }
}

/// Resolves when the disk has filled up or has space again.
async fn disk_change(data: &Path, was_full: bool) {
    loop {
        tokio::time::sleep(DISK_INTERVAL).await;
        if is_disk_full(data) != was_full {
            return;
        }
    }
}

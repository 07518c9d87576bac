//! The released paths of the items that the crates in `node/*` define.
//!
//! Those crates are internal and may change freely, except for the items named here. A glob would publish all their
//! items. A method that only another of those crates needs is `#[doc(hidden)]`, and is not part of the interface.
//! The hidden aliases are the names of the first release.

/// The HTTP API under `/v1/` and `/metrics`.
pub mod api {
    pub use rialto_node_api::{
        Blob, ByteStream, CallError, Chunk, Containers, Credential, Duplex, Events, Forward, Identity, ImageError,
        Images, Imported, Invitation, Inviter, LocalInfo, LogRange, LogStream, Logs, Manifest, Metric, MetricKind,
        MetricSource, Open, Peers, Permission, Problem, Reclaimed, SecretStore, State, TOKEN_FILE, Token, Transport,
        Voters, bind_socket, check_spec, fetch_blob, fetch_blob_of, fetch_manifest, fetch_puller, metrics_reference,
        openapi, rfc3339, router, routes, serve_socket, serve_stream, serve_tcp, with_token_signer,
    };
    #[doc(hidden)]
    pub use rialto_node_api::{
        ByteStream as Streamed, LocalInfo as Here, LogRange as Part, Metric as Figure, MetricKind as Shape,
        MetricSource as Metered, Permission as Verb, Reclaimed as Given, SecretStore as SecretKeeper,
        Transport as Door, fetch_puller as fetch_turn,
    };
}

/// The DNS server, which resolves services, tasks and machines from this peer's ledger.
pub mod dns {
    pub use rialto_node_dns::{Directory, Dns, Lookup, TaskLookup, ZoneName, probe};
    #[doc(hidden)]
    pub use rialto_node_dns::{Lookup as Found, ZoneName as Place, responses_to};
}

/// Runs the `Brain` on its own thread: feeds it events and performs its effects.
pub mod driver {
    #[doc(hidden)]
    pub use rialto_node_driver::Channels as Doors;
    pub use rialto_node_driver::{Channels, EVENTS_QUEUED_MAX, Ended};

    /// The monotonic clock and the wall clock that the brain receives.
    pub mod clock {
        pub use rialto_node_driver::clock::{now, sleep_until, sleep_until_instant};
    }

    /// Counts rejected input by kind, with rate-limited logging.
    pub mod counters {
        pub use rialto_node_driver::counters::Counters;
    }

    /// The interfaces through which the driver reaches the network, the executor and the lock group.
    pub mod ports {
        pub use rialto_node_driver::ports::{Leases, Network, Ports, Tasks};
    }
}

/// A bounded in-memory log of the events that this peer has observed.
pub mod events {
    pub use rialto_node_driver::events::{EVENTS_MAX, EventLog, LoggedEvent};
}

/// Runs tasks in containers.
pub mod executor {
    pub use rialto_node_base::sys::probe::probe;
    pub use rialto_node_executor::{
        Command, Config, Executor, ExecutorEvent, HostResources, Sessions, Unseal, Usage, enter_main, shim_main,
    };
    #[doc(hidden)]
    pub use rialto_node_executor::{Command as Order, ExecutorEvent as Told, HostResources as Provisions};
    pub use rialto_node_task::cdi::CdiGpus;

    /// This machine's image store: names, content-addressed blobs and unpacked layers.
    pub mod images {
        pub use rialto_node_images::{
            Bytes, Config, DOCKER_HUB, DOCUMENT_BYTES_MAX, Digest, Fetch, Freed, Healthcheck, Host, IMAGE_BYTES_MAX,
            ImageError, ImageInfo, Images, LayerAt, LayerState, Lease, Login, Logins, LookupError, Naming, Origin,
            Progress, PullElection, Pulling, Reference, Registries, Settings,
        };
        #[doc(hidden)]
        pub use rialto_node_images::{PullElection as Turns, unpack_small_layer};
    }

    /// Task networking.
    pub mod network {
        #[doc(hidden)]
        pub use rialto_node_network::Reconciler as Keeper;
        pub use rialto_node_network::{Gateway, Network, Overlay, Reconciler, Settings};

        /// The network namespace of one task.
        pub mod namespace {
            pub use rialto_node_network::namespace::Namespace;
        }

        /// Chooses how to reach the tasks of another machine: by a direct route or through VXLAN.
        pub mod path {
            pub use rialto_node_network::path::{Overlay, Path, VXLAN_NUMBER, VXLAN_PORT, mac};
        }
    }

    /// Passes lease deadlines from the lease renewer to the jobs that supervise tasks.
    pub mod deadlines {
        pub use rialto_node_executor::deadlines::Deadlines;
    }

    /// Reads and follows the logs of running and ended tasks.
    pub mod logs {
        pub use rialto_node_executor::logs::{ANY_TIME, LOG_BYTES_MAX, LogStore, Output, Stream};
    }

    /// Assigns this machine's devices to the tasks that claimed them.
    pub mod devices {
        pub use rialto_node_task::devices::{DeviceClass, Unit, files, units};
    }

    /// User namespace remapping (the setting `userns-remap`).
    pub mod userns {
        pub use rialto_node_task::userns::{
            Remap, Users, become_root, inside, is_beyond, outside, owner, probe, staging_dir, to_root,
            unsupported_option,
        };
        #[doc(hidden)]
        pub use rialto_node_task::userns::{staging_dir as bench, unsupported_option as refusal};
    }
}

/// The handle through which the API, DNS and mesh admission reach the brain's thread.
pub mod handle {
    pub use rialto_node_driver::handle::{Call, Handle, ReadFn};
    #[doc(hidden)]
    pub use rialto_node_driver::handle::{Call as Ask, ReadFn as Look};
}

/// This peer's key pair and cluster membership.
pub mod identity {
    #[doc(hidden)]
    pub use rialto_node_base::identity::ClusterMembership as Belonging;
    pub use rialto_node_base::identity::{ClusterMembership, Identity, IdentityError, random};
}

/// Encodes and parses invitations: the join tokens that a user copies from a member to a new machine.
pub mod invitation {
    pub use rialto_node_base::invitation::{ADDRESSES_MAX, Invitation, PREFIX, Secret, TOKEN_CHARS_MAX, TokenError};
}

/// The mesh: connections between peers.
pub mod mesh {
    #[doc(hidden)]
    pub use rialto_node_mesh::HelloResponse as HelloAnswer;
    pub use rialto_node_mesh::{
        Config, Flow, HelloError, HelloResponse, Mesh, MeshCounters, MeshError, MeshEvent, OpenError, Packet,
        PeerStream,
    };
}

/// The ledger on disk: one redb file and its write-ahead log, read completely at startup and written by one
/// thread.
pub mod store {
    pub use rialto_node_driver::store::{Done, Job, Sign, Store, StoreError, Writer};
}

/// Change notifications for the watchers of the brain.
pub mod updates {
    #[doc(hidden)]
    pub use rialto_node_driver::updates::Updates as News;
    pub use rialto_node_driver::updates::{Scope, Updates};
}

/// Verifies the signatures in a message.
pub mod verify {
    pub use rialto_node_base::verify::{proved, verify};
}

//! Internal: what this crate adds after version 0.1.3 may change in any release.
//!
//! The decisions of one copy of a block volume: ordering, resync and recovery. It has no clock, socket, file or thread.
//!
//! A driver keeps one [`Mirror`] behind one lock. It passes each [`Input`] to [`Mirror::handle`], and carries out the
//! [`Output`]s. It must queue the outputs for links before it releases the lock, because their order is the order of
//! the writes. `docs/design/volumes.md` explains the protocol.
//!
//! # Invariants
//!
//! - A flush returns only after every in-sync copy has synced it. Only a compare-and-swap in the lock group changes
//!   that set or the primary, so only a deletion or `--accept-data-loss` can lose a flushed write.
//! - Only a copy that holds a state that once existed becomes the primary, whatever loss a user accepts.

mod checkpoints;
mod flushes;
mod follower;
mod front;
mod holes;
mod injected_bug;
#[cfg(debug_assertions)]
mod invariants;
mod links;
mod message;
mod mirror;
mod register;
mod repair;
mod report;
mod requests;
mod resync;
mod roles;
pub mod store;

use bytes::Bytes;
use rialto_data::base::ids::PeerId;
use rialto_data::model::copies::{CopyOrder, CopyReport};
use rialto_data::model::register::{Operation, RegisterReply};

pub use flushes::{SyncJob, SyncResult};
pub use injected_bug::InjectedBug;
pub use message::Frame;
pub use mirror::{Content, Mirror};

/// Identifies one connection to another copy. The driver never uses a number twice.
pub type LinkId = u64;

/// The maximum number of unanswered [`Request`]s. Further ones fail with [`Failure::Busy`].
pub const REQUESTS_MAX: usize = 1024;
/// The maximum length of a read or a write, in bytes.
pub const IO_BYTES_MAX: usize = 4 << 20;

/// Something that has happened to a copy.
#[derive(Debug)]
#[non_exhaustive]
pub enum Input {
    /// The brain's current order. The copy does nothing before the first one.
    Order(CopyOrder),
    /// Time has passed. The driver sends the next tick after [`Mirror::tick_ms`].
    Tick,
    /// [`Output::Reply`] answers it, often in the same call.
    Request {
        id: u64,
        request: Request,
    },
    /// A connection is open and has proved `peer`'s certificate. Either side may have opened it. It replaces an earlier
    /// one.
    LinkUp {
        link: LinkId,
        peer: PeerId,
    },
    LinkDown {
        link: LinkId,
    },
    Received {
        link: LinkId,
        frame: Frame,
    },
    /// Answers [`Output::Register`]. A request that fails needs no answer.
    Register {
        id: u64,
        reply: RegisterReply,
    },
    /// Answers [`Output::Sync`].
    Synced(SyncResult),
    /// Answers [`Output::Step`]. The error is a message for users.
    Stepped(Result<(), String>),
    /// Answers [`Output::Kill`], once every task has been sent SIGKILL. A task that waits for I/O cannot have exited yet.
    Killed,
    /// The mounted file system has failed, for example by turning read-only. The copy kills the tasks and mounts again.
    Remount,
}

/// Something that the driver must do.
#[non_exhaustive]
pub enum Output<D> {
    Reply {
        id: u64,
        result: Result<Reply, Failure>,
    },
    /// Queues a frame without blocking. The copy itself limits a link's queue to about 16 MiB.
    Send {
        link: LinkId,
        frame: Frame,
    },
    /// Opens a connection, unless an attempt is under way. The copy repeats this while it has no link to the peer, so a
    /// failure needs no answer. Of two copies, only the one with the lower ID connects.
    Connect(PeerId),
    /// Closes a connection, and may drop its queue. The copy ignores the link from now on.
    Close(LinkId),
    /// Calls [`SyncJob::run`] outside the lock. Two jobs can be due at once, and neither should wait for the other.
    Sync(SyncJob<D>),
    /// Carries an operation to the lock group. The copy repeats it under a new ID if no answer arrives.
    Register {
        id: u64,
        operation: Operation,
    },
    /// Changes the front end. The next step comes only after the answer.
    Step(Step),
    /// Kills the volume's tasks. It can come during a step, and its answer must not wait for that step.
    Kill,
    /// The copy's changed state. The driver adds `contact`, `is_outdated` and what it knows of the file system. After the
    /// role `Stopped` or `Deleted` the copy does nothing more, and the driver ends the process or deletes the files.
    Report(Box<CopyReport>),
}

/// A change of the front end. Requests for the image succeed only from the start of `Format` or `Mount` until the device
/// is detached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Step {
    /// Attaches the device, which holds zeros, creates the file system, and detaches the device, also after a failure.
    Format { size: u64 },
    /// Attaches the device and mounts it. A failure leaves it detached.
    Mount { size: u64 },
    /// Grows the mounted device and its file system. After a failure it stays mounted, and the next `Mount` must do it.
    Grow { size: u64 },
    /// Unmounts and detaches the device. It fails while the volume is in use, and the copy then repeats it. It is
    /// forced after [`Output::Kill`].
    Unmount { is_forced: bool },
}

/// A request to the primary. Offsets and lengths are multiples of [`store::BLOCK`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Request {
    /// Reads the image or a snapshot, and repairs damage. [`Mirror::reader`] is faster.
    Read {
        snapshot: Option<u64>,
        offset: u64,
        length: usize,
    },
    /// Completes once this copy has applied it. The same buffer is stored and sent.
    Write {
        offset: u64,
        data: Bytes,
    },
    Discard {
        offset: u64,
        length: u64,
    },
    /// Completes once every in-sync copy has synced all writes that had completed before.
    Flush,
    /// Takes a snapshot of the completed writes. It completes once every in-sync copy has the snapshot.
    CreateSnapshot {
        label: String,
    },
    DeleteSnapshot {
        id: u64,
    },
}

/// The result of a [`Request`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Reply {
    Done,
    Data(Vec<u8>),
    /// The ID of a new snapshot.
    Snapshot(u64),
}

/// Why a [`Request`] has failed. A failed change may still have taken effect.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Failure {
    #[error("this machine's copy does not serve the volume")]
    NotServing,
    #[error("the volume's copies have not answered for a minute")]
    Blocked,
    #[error("the volume has too many unanswered requests")]
    Busy,
    #[error(transparent)]
    Store(#[from] store::Error),
}

//! Runs tasks: each in a container of its own, held by a [shim](shim), which lives on when this
//! process does not. The daemon never calls the container library itself.
//!
//! ```text
//! Executor::container(config, images, fetch, reports) -> io::Result<Executor>   adopts what earlier lives left
//! Executor::null(reports)                             -> Executor               does nothing, fast
//!     .order(Order::{Start, Stop, Forget})     never waits; the same order twice is harmless
//!     .logs() -> Option<LogStore>              .read(claim, lines, times) .follow(…) -> Stream<io::Result<Output>>
//!     .images() -> Option<&Images>             .import .list .get .manifest .blob
//!     .stop_all(grace_ms).await                ends every task; dropping the executor ends none
//! probe() -> Result<(), String>                whether this process may run containers, or why not
//! shim_main(args) -> !                         `rialtod shim FOLDER`, before the process has a second thread
//! ```
//!
//! What becomes of tasks is told as [`Told`]: first everything that was found, then
//! [`Told::Found`], then whatever happens. A `Start` of a task that is on the [roll](roll) already
//! is answered by its last report, and so is a `Stop` of one that has ended; a `Stop` of one that
//! was never here is answered by `Failed`. A task that ended keeps its log until it is forgotten.
//!
//! On the disk, below `DATA/executor`: `tasks/CLAIM/` ([`folder`]), `images/` ([`images`]), `etc/`
//! (what tasks of the image `host` see as theirs), `bench/` (empty: where each shim mounts its own).

mod daemon;
mod enter;
pub mod images;
pub mod network;
mod oci;
mod shim;
mod sys;
mod task;

pub use daemon::config::{Config, Provisions, Unseal};
pub use daemon::messages::{Order, Told};
pub use daemon::sessions::Sessions;
pub use daemon::stats::Usage;
pub use daemon::{Executor, deadlines, logs};
pub use enter::enter_main;
pub use shim::shim_main;
pub use sys::probe::probe;
pub(crate) use sys::process;
pub use task::{devices, userns};

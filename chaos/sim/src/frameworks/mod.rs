//! Frameworks under faults.
//!
//! `driver` is a program that uses the framework API as a careful client does. Some seeds of the random workload run
//! it under all kinds of fault, and check that it leaves nothing behind. [`run`] performs the faults that the API's
//! guarantees cover on a cluster of its own, and checks those guarantees.

mod driver;
mod trial;

pub(crate) use driver::Driver;
pub use trial::{run, run_confined};

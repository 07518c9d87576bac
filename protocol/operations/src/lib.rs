//! The API types and the decisions of the features that keep a cluster running unattended. This crate has no I/O.
//!
//! | Module | Contents |
//! |---|---|
//! | [`audit`] | The entries of the audit log |
//! | [`findings`] | The one list of what is wrong or unsafe, and the override file that cures an app |
//! | [`followed_images`] | Services that follow the tag of their image |
//! | [`forecast`] | The standing forecast |
//! | [`forwarding`] | The receivers of logs |
//! | [`gathered`] | Responses that name the machines that did not answer |
//! | [`history`] | The history of runs and of reserved hours |
//! | [`logs`] | The retention and search of logs |
//! | [`notify`] | Targets, incidents and their messages |
//! | [`outbound`] | The addresses that a peer may connect to on behalf of a namespace |
//! | [`outputs`] | The output directories of jobs, and which one is each task's result |
//! | [`sign_in`] | Identity providers and their rules |
//! | [`sources`] | Apps that follow a Git repository |
//! | [`upgrade`] | The upgrade of one machine at a time |
//! | [`verdict`] | Whether a deploy has succeeded |

pub mod audit;
pub mod findings;
pub mod followed_images;
pub mod forecast;
pub mod gathered;
pub mod history;
pub mod notify;
pub mod outbound;
pub mod outputs;
pub mod sign_in;
pub mod sources;
pub mod upgrade;
pub mod verdict;

pub use rialto_data::{forwarding, logs};

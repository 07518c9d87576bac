//! The parts of the HTTP layer that workers share with the API's handlers.

pub mod error;
pub mod forward;

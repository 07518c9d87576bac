//! The endpoints for the routes of apps, their settings and their certificates. `routes::routing` has their rows.

pub mod certificates;
pub mod list;
pub mod passwords;
pub mod settings;

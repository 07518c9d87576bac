//! `rialto route`. Each submodule implements a subcommand.

mod certificates;
mod config;
mod ls;

use rialto_client::Client;

pub(super) use self::certificates::certificate_notes;
use crate::args::{Route, RouteConfig};
use crate::exit::Failure;
use crate::output::Output;

pub async fn route(client: &Client, out: Output, action: Route) -> Result<(), Failure> {
    match action {
        Route::Acme(options) => certificates::acme(client, out, options.into_action()).await,
        Route::Renew { hosts, .. } => certificates::renew(client, out, hosts).await,
        Route::Root => certificates::root(client, out).await,
        Route::Status => config::config(client, out, RouteConfig::default()).await,
        Route::Update(args) => config::config(client, out, args).await,
        Route::Ls { all_namespaces } => ls::ls(client, out, all_namespaces).await,
    }
}

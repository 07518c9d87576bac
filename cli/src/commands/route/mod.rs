//! `rialto route`. Each submodule implements a subcommand.

mod config;
mod ls;

use rialto_client::Client;

use crate::args::Route;
use crate::exit::Failure;
use crate::output::Output;

pub async fn route(client: &Client, out: Output, action: Route) -> Result<(), Failure> {
    match action {
        Route::Config(args) => config::config(client, out, args).await,
        Route::Ls { all_namespaces } => ls::ls(client, out, all_namespaces).await,
    }
}

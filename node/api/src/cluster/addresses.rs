//! Lists, adds and removes the cluster's floating addresses.

use axum::Json;
use rialto_protocol::api::{Envelope, FloatingAddresses};
use rialto_protocol::event::ClientRequest;
use rialto_protocol::model::floating::{FloatingChange, parse_address};

use crate::Shared;
use crate::http::error::Problem;
use crate::http::extract::{NoOptions, Options, Segment};

type Answer = Result<Json<Envelope<FloatingAddresses>>, Problem>;

pub async fn list(api: Shared, _: Options<NoOptions>) -> Answer {
    api.answer(|view| Ok(view.floating_rows())).await
}

pub async fn add(api: Shared, Segment(address): Segment, _: Options<NoOptions>) -> Answer {
    apply(&api, &address, FloatingChange::Add { user: api.user() }).await
}

pub async fn remove(api: Shared, Segment(address): Segment, _: Options<NoOptions>) -> Answer {
    apply(&api, &address, FloatingChange::Remove { user: api.user() }).await
}

async fn apply(api: &Shared, address: &str, change: FloatingChange) -> Answer {
    let address = parse_address(address).map_err(|why| Problem::invalid(why).at("address"))?;
    api.handle.submit(ClientRequest::Floating { address, change }).await?;
    api.answer(|view| Ok(view.floating_rows())).await
}

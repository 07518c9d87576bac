//! Shows an image's configuration, as reported by a machine that has the image.

use axum::body::Body;
use axum::http::Request as HttpRequest;
use axum::response::{IntoResponse, Response};
use rialto_protocol::api::ImageDetail;

use super::check_new_name;
use super::pulls::holders_of;
use crate::api::http::error::Problem;
use crate::api::http::extract::Segment;
use crate::api::http::forward::encode;
use crate::api::http::principal::{Identity, Permission};
use crate::api::{ImageError, Shared};

/// `GET /v1/images/{name}`. The request is forwarded if this machine does not have the image.
pub async fn inspect(api: Shared, identity: Identity, Segment(name): Segment) -> Result<Response, Problem> {
    identity.may(Permission::Look).or_else(|_| identity.may(Permission::FetchImage))?;
    check_new_name(&name)?;
    let (says, digest) = match api.images.says(name.clone()).await {
        Ok(found) => found,
        // Never forward a peer's request: two peers that lack the image would loop.
        Err(ImageError::NotFound(_) | ImageError::Unavailable(_)) if !matches!(identity, Identity::Peer(_)) => {
            return elsewhere(&api, &name).await;
        }
        Err(error) => return Err(error.into()),
    };
    let asked = name.clone();
    let rows = api.handle.read(move |brain, now| brain.view(now).images()).await.ok_or_else(Problem::going_down)?;
    let row = rows.into_iter().find(|row| row.name == asked && row.digest == digest);
    let image = row.ok_or_else(|| Problem::not_found(format!("image {name}")).at("image"))?;
    Ok(api.answer_with(ImageDetail { image, says }).await?.into_response())
}

async fn elsewhere(api: &Shared, name: &str) -> Result<Response, Problem> {
    let (asked, me) = (name.to_owned(), api.me);
    let holders = api.handle.read(move |brain, now| holders_of(&brain.view(now), &asked)).await;
    for holder in holders.ok_or_else(Problem::going_down)?.into_iter().filter(|holder| holder.peer != me) {
        let request = HttpRequest::get(format!("/v1/images/{}", encode(name))).body(Body::empty());
        let request = request.map_err(|error| Problem::invalid(error.to_string()))?;
        if let Ok(response) = api.peers.call(holder.peer, request).await
            && response.status().is_success()
        {
            return Ok(response);
        }
    }
    let problem = Problem::not_found(format!("image {name}")).at("image");
    Err(problem.hint("list images with `rialto image ls`, or fetch this one with `rialto image pull`"))
}

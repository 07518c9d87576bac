//! Shows an image's configuration, as reported by a machine that has the image.

use axum::body::Body;
use axum::http::Request as HttpRequest;
use axum::response::{IntoResponse, Response};
use rialto_protocol::api::ImageDetail;
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::view::LookupError;

use super::check_new_name;
use crate::http::error::Problem;
use crate::http::extract::Segment;
use crate::http::forward::encode;
use crate::http::principal::Identity;
use crate::{ImageError, Shared};

/// `GET /v1/images/{name}`. The request is forwarded if this machine does not have the image.
pub async fn inspect(api: Shared, identity: Identity, Segment(name): Segment) -> Result<Response, Problem> {
    check_new_name(&name)?;
    // Never forward a peer's request: two peers that lack the image would loop.
    let is_forwarded = matches!(identity, Identity::Peer(_));
    let (name, holders) = if is_forwarded { (name, Vec::new()) } else { locate(&api, name).await? };
    if !holders.is_empty() && !holders.contains(&api.me) {
        return elsewhere(&api, &name, holders).await;
    }
    let (says, digest) = match api.images.says(name.clone()).await {
        Ok(found) => found,
        Err(ImageError::NotFound(_) | ImageError::Unavailable(_)) if !is_forwarded => {
            return elsewhere(&api, &name, holders).await;
        }
        Err(error) => return Err(error.into()),
    };
    let asked = name.clone();
    let rows = api.read(move |view| view.images()).await?;
    let row = rows.into_iter().find(|row| row.name == asked && row.digest == digest);
    let image = row.ok_or_else(|| Problem::not_found(format!("image {name}")).at("image"))?;
    Ok(api.answer_with(ImageDetail { image, says }).await?.into_response())
}

/// Returns the name under which an image is stored, and the machines that have it. Machines may have different images
/// under one name, and `NAME@DIGEST` then selects one of them.
async fn locate(api: &Shared, name: String) -> Result<(String, Vec<PeerId>), Problem> {
    let found = api.read(move |view| {
        let (stored, digest) = match (view.find_image(&name), name.split_once('@')) {
            (Ok(digest), _) => (name.as_str(), digest),
            (Err(LookupError::Missing { .. }), Some((bare, digest))) => (bare, digest.to_string()),
            (Err(LookupError::Missing { .. }), None) => return Ok((name, Vec::new())),
            (Err(ambiguous), _) => return Err(Problem::from(ambiguous)),
        };
        let holders = view.image_holders(stored).into_iter().filter(|(_, held)| *held == digest);
        let holders: Vec<PeerId> = holders.map(|(peer, _)| peer).collect();
        Ok((if holders.is_empty() { name.clone() } else { stored.to_string() }, holders))
    });
    found.await?
}

async fn elsewhere(api: &Shared, name: &str, holders: Vec<PeerId>) -> Result<Response, Problem> {
    for holder in holders.into_iter().filter(|holder| *holder != api.me) {
        let request = HttpRequest::get(format!("/v1/images/{}", encode(name))).body(Body::empty());
        let request = request.map_err(|error| Problem::invalid(error.to_string()))?;
        if let Ok(response) = api.peers.call(holder, request).await
            && response.status().is_success()
        {
            return Ok(response);
        }
    }
    let problem = Problem::not_found(format!("image {name}")).at("image");
    Err(problem.hint("list images with `rialto image ls`, or fetch this one with `rialto image pull`"))
}

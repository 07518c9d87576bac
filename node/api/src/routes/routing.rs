//! The part of the route table that concerns the proxy: the routes of apps, their settings and their certificates.

use super::route::Section;

pub fn section() -> Section {
    let introduction = "The host names under which every machine serves HTTPS.";
    let routes = vec![];
    Section { name: "Routes", introduction, routes }
}

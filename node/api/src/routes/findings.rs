//! The part of the route table that concerns findings.

use super::route::{Section, get};
use super::table::VIEWER;
use crate::findings;

pub fn section() -> Section {
    let introduction = "What is wrong or unsafe. See [the checklist for production](start/production.md).";
    let routes = vec![get("/v1/findings", VIEWER, findings::list).about(
        "List the findings of an app or of the namespace. A cluster administrator gets those of all namespaces.",
    )];
    Section { name: "Findings", introduction, routes }
}

//! The part of the route table that concerns apps that follow a Git repository.

use super::route::{Section, delete, get, post, put};
use super::table::{DEPLOYER, VIEWER};
use crate::http::authorize::Access;
use crate::sources::{self, hooks};

pub fn section() -> Section {
    let introduction = "A source keeps the app of its name equal to a branch. See [Deploying from Git](apps/git.md).";
    let routes = vec![
        get("/v1/sources", VIEWER, sources::list).about("List the sources, with their commits, errors and drift."),
        post("/v1/sources", DEPLOYER, sources::create).about("Add a source. The response does not wait for its deploy."),
        get("/v1/sources/{name}", VIEWER, sources::one).about("Get a source."),
        put("/v1/sources/{name}", DEPLOYER, sources::replace)
            .about("Replace a source's definition. A change deploys its branch again."),
        delete("/v1/sources/{name}", DEPLOYER, sources::remove)
            .about("Remove a source. Its app stays. The response lists the sources."),
        post("/v1/sources/{name}/sync", DEPLOYER, sources::sync)
            .about("Deploy a source's branch again. That undoes drift, and retries a commit that has failed."),
        post("/v1/sources/{name}/poll", DEPLOYER, hooks::poll)
            .for_peers()
            .about("Poll a source now. Only a new commit is deployed."),
        post("/v1/hooks/{scope}/{name}", Access::Public, hooks::receive).for_peers().about(
            "Receive a webhook of GitHub, GitLab, Gitea or Bitbucket, and poll the source. `scope` is its namespace. In \
             place of a token, the request has the header `X-Hub-Signature-256`, `X-Hub-Signature` with SHA-256, \
             `X-Gitea-Signature` or `X-Gitlab-Token`.",
        ),
    ];
    Section { name: "Sources", introduction, routes }
}

//! Words what a builder lacks for a Dockerfile.

use rialto_builds::buildah::{Need, RECIPE};

use crate::http::error::Problem;

/// The builder that a build's task has found.
pub struct Found<'a> {
    pub machine: &'a str,
    /// The image in the setting `builder`, which replaces the machine's program.
    pub image: Option<&'a str>,
    /// As the program has printed it.
    pub version: &'a str,
}

impl Found<'_> {
    /// Names each of the `unmet` needs, and says how to get a builder that meets them.
    pub fn problem(&self, unmet: &[&Need]) -> Problem {
        let builder = match self.image {
            Some(image) => format!("the builder {image}"),
            None => format!("the builder of {}", self.machine),
        };
        let needs = Vec::from_iter(unmet.iter().map(ToString::to_string)).join("; ");
        let problem = Problem::invalid(format!("{needs}; {builder} is buildah {:.32}", self.version));

        if !unmet.iter().any(|need| need.is_met_by_recipe()) {
            return problem;
        }
        match self.image {
            Some(_) => problem.hint("name an image with a newer buildah in build.x-rialto.builder"),
            None => problem.hint(format!(
                "give a machine a current builder with `{RECIPE}`, or name an image with one in build.x-rialto.builder"
            )),
        }
    }
}

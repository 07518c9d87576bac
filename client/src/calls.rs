//! The methods of [`Client`](crate::Client), one per API call and grouped by subject, and the paths that they build.

mod apps;
mod cluster;
mod events;
mod files;
mod frameworks;
mod images;
mod locks;
mod log_search;
mod results;
mod retry;
mod rights;
mod routes;
mod runs;
mod secrets;
mod snapshots;
mod tasks;
mod volumes;

pub use frameworks::EventRange;
pub use images::Naming;
use rialto_operations::gathered::Gathered;
pub(crate) use rialto_primitives::percent_encode as escaped;
use rialto_protocol::api::Envelope;
pub use tasks::{Part, Wait};

/// Builds a path with a query string.
pub(crate) struct Query(pub String);

impl Query {
    pub fn new(path: impl Into<String>) -> Self {
        Self(path.into())
    }

    pub fn add(&mut self, key: &str, value: Option<&str>) {
        if let Some(value) = value {
            let mark = if self.0.contains('?') { '&' } else { '?' };
            self.0 += &format!("{mark}{key}={}", escaped(value));
        }
    }
}

/// Drops the names of the missing machines, for the methods whose released types lack them.
fn only_found<T>(answer: Envelope<Gathered<T>>) -> Envelope<T> {
    Envelope { as_of: answer.as_of, members_seen: answer.members_seen, data: answer.data.found }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_input_stays_within_one_segment_or_value() {
        let mut query = Query::new(format!("/v1/logs/{}", escaped("a/b?c")));
        query.add("tail", Some("1&2"));
        query.add("none", None);
        query.add("name", Some("é"));
        assert_eq!(query.0, "/v1/logs/a%2Fb%3Fc?tail=1%262&name=%C3%A9");
    }
}

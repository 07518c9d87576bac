//! The headers that a route sets and removes.

use std::collections::BTreeMap;

use hyper::HeaderMap;
use hyper::header::{self, HeaderName, HeaderValue};

use super::headers;

/// A value replaces the header, and `None` removes it.
pub(super) struct Edits(Vec<(HeaderName, Option<HeaderValue>)>);

impl Edits {
    /// Skips an entry that is no valid header, or that would break the message.
    pub fn new(rules: &BTreeMap<String, Option<String>>) -> Self {
        let edit = |(name, value): (&String, &Option<String>)| {
            let name = editable(name).filter(|name| value.is_some() || name != header::HOST)?;
            Some((name, value.as_deref().map(|value| HeaderValue::from_str(value.trim())).transpose().ok()?))
        };
        Self(rules.iter().filter_map(edit).collect())
    }

    pub fn apply_to_request(&self, headers: &mut HeaderMap) {
        self.0.iter().for_each(|(name, _)| headers::remove_spellings(headers, name));
        self.apply(headers);
    }

    pub fn apply(&self, headers: &mut HeaderMap) {
        for (name, value) in &self.0 {
            match value {
                Some(value) => headers.insert(name, value.clone()),
                None => headers.remove(name),
            };
        }
    }
}

/// The name of a header that a route may change. Only the proxy states where a message ends.
pub(super) fn editable(name: &str) -> Option<HeaderName> {
    let name = HeaderName::try_from(name).ok()?;
    (name != header::CONTENT_LENGTH && !headers::is_hop_by_hop(name.as_str())).then_some(name)
}

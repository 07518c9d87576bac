//! The query parameters of the Docker API, and its filters.

use std::collections::BTreeMap;

use axum::http::Uri;
use serde::Deserialize;

use crate::http::error::Problem;

/// The parameters of a request. Unknown parameters are ignored, as Docker ignores them.
pub struct Query {
    parameters: BTreeMap<String, String>,
    filters: BTreeMap<String, Vec<String>>,
}

/// The two encodings of a filter's values.
#[derive(Deserialize)]
#[serde(untagged)]
enum Values {
    List(Vec<String>),
    Set(BTreeMap<String, bool>),
}

impl Query {
    pub fn parse(uri: &Uri) -> Result<Self, Problem> {
        let parsed = axum::extract::Query::<BTreeMap<String, String>>::try_from_uri(uri);
        let parameters = parsed.map_err(|error| Problem::invalid(error.body_text()))?.0;
        let given = parameters.get("filters").filter(|text| !text.is_empty()).map_or("null", String::as_str);
        let given: Option<BTreeMap<String, Values>> = serde_json::from_str(given)
            .map_err(|_| Problem::invalid(r#"invalid filters; use JSON such as {"label": ["key=value"]}"#))?;
        let filters = given.into_iter().flatten().map(|(name, values)| match values {
            Values::List(list) => (name, list),
            Values::Set(set) => (name, set.into_keys().collect()),
        });
        Ok(Self { filters: filters.filter(|(_, values)| !values.is_empty()).collect(), parameters })
    }

    pub fn parameter(&self, name: &str) -> Option<&str> {
        self.parameters.get(name).map(String::as_str).filter(|value| !value.is_empty())
    }

    pub fn is_set(&self, name: &str) -> bool {
        self.parameter(name).is_some_and(|value| !["0", "no", "false", "none"].contains(&&*value.to_lowercase()))
    }

    /// Rejects a filter that is not in `known`, because ignoring it would return objects that the client excluded.
    pub fn allow_filters(&self, known: &[&str]) -> Result<(), Problem> {
        match self.filters.keys().find(|name| !known.contains(&name.as_str())) {
            Some(name) => Err(Problem::invalid(format!("invalid filter {name:?}; use one of {}", known.join(", ")))),
            None => Ok(()),
        }
    }

    pub fn has_filter(&self, name: &str) -> bool {
        self.filters.contains_key(name)
    }

    /// Whether a filter is absent or one of its values passes the test.
    pub fn matches(&self, name: &str, test: impl Fn(&str) -> bool) -> bool {
        self.filters.get(name).is_none_or(|values| values.iter().any(|value| test(value)))
    }

    /// Whether a filter is absent or has this value.
    pub fn equals(&self, name: &str, actual: &str) -> bool {
        self.matches(name, |value| value == actual)
    }

    /// Whether a filter is absent or names an object, by its name or by a prefix of its ID.
    pub fn names(&self, name: &str, id: &str, object: &str) -> bool {
        self.matches(name, |value| value == object || id.starts_with(value))
    }

    /// Applies the filters `id` and `name`. A name matches by substring, and `^` and `$` anchor it.
    pub fn matches_identity(&self, id: &str, name: &str) -> bool {
        let is_named = |pattern: &str| {
            let text = pattern.trim_start_matches(['^', '/']).trim_end_matches('$');
            match (pattern.starts_with(['^', '/']), pattern.ends_with('$')) {
                (true, true) => name == text,
                (true, false) => name.starts_with(text),
                (false, true) => name.ends_with(text),
                (false, false) => name.contains(text),
            }
        };
        self.matches("id", |prefix| id.starts_with(prefix)) && self.matches("name", is_named)
    }

    /// Whether the labels satisfy every value of a filter, each of which is `KEY` or `KEY=VALUE`.
    pub fn has_labels(&self, name: &str, labels: &BTreeMap<String, String>) -> bool {
        self.filters.get(name).into_iter().flatten().all(|wanted| match wanted.split_once('=') {
            Some((key, value)) => labels.get(key).is_some_and(|held| held == value),
            None => labels.contains_key(wanted),
        })
    }
}

//! Reads an image's JSON documents by the rules of Go's parser, because tools in Go define which images are valid.
//!
//! The key of a field matches in any case. Of several matching keys the last one applies, and objects are merged. A
//! missing value or `null` is the empty value of any type. The keys of a map, such as labels, keep their case.

use std::collections::BTreeMap;
use std::fmt;

use rialto_node_base::json::check_size;
use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};

use super::ImageError;

/// A parsed document.
pub struct Document {
    /// The document's name in errors.
    what: &'static str,
    root: Json,
}

impl Document {
    /// Parses untrusted bytes. `what` names the document in errors.
    pub fn parse(what: &'static str, bytes: &[u8]) -> Result<Self, ImageError> {
        check_size(bytes).map_err(|error| invalid(what, error))?;

        // Go replaces invalid UTF-8 too.
        let root = serde_json::from_str(&String::from_utf8_lossy(bytes)).map_err(|error| invalid(what, error))?;
        Ok(Self { what, root })
    }

    pub fn root(&self) -> Value<'_> {
        Value { what: self.what, name: "the document", occurrences: vec![&self.root] }
    }
}

/// A part of a document. Each method fails if the part has another type than it expects.
pub struct Value<'a> {
    what: &'static str,
    /// The innermost field, for errors.
    name: &'static str,
    /// The values of all keys that match, in the document's order.
    occurrences: Vec<&'a Json>,
}

impl<'a> Value<'a> {
    /// Whether the value is neither missing nor `null`.
    pub fn is_set(&self) -> bool {
        !self.since_null().is_empty()
    }

    /// Returns a field of an object. `name` is in ASCII.
    pub fn field(&self, name: &'static str) -> Result<Value<'a>, ImageError> {
        let mut occurrences = Vec::new();
        for json in self.occurrences.iter().copied() {
            match json {
                Json::Null => {}
                Json::Object(members) => {
                    occurrences.extend(members.iter().filter(|(key, _)| is_key_of(key, name)).map(|(_, json)| json));
                }
                _ => return Err(self.is_not("an object")),
            }
        }
        Ok(Value { what: self.what, name, occurrences })
    }

    pub fn text(&self) -> Result<String, ImageError> {
        match self.last_value() {
            None => Ok(String::new()),
            Some(Json::Text(text)) => Ok(text.clone()),
            Some(_) => Err(self.is_not("a string")),
        }
    }

    pub fn number(&self) -> Result<u64, ImageError> {
        match self.last_value() {
            None => Ok(0),
            Some(Json::Number(number)) => Ok(*number),
            Some(_) => Err(self.is_not("a whole number of at least 0")),
        }
    }

    pub fn list(&self) -> Result<Vec<Value<'a>>, ImageError> {
        match self.since_null().last().copied() {
            None => Ok(Vec::new()),
            Some(Json::List(items)) => Ok(items.iter().map(|item| self.part(item)).collect()),
            Some(_) => Err(self.is_not("a list")),
        }
    }

    /// Returns a list of strings.
    pub fn texts(&self) -> Result<Vec<String>, ImageError> {
        self.list()?.iter().map(Value::text).collect()
    }

    /// Returns the entries of an object whose keys are data.
    pub fn map(&self) -> Result<BTreeMap<String, Value<'a>>, ImageError> {
        let mut entries = BTreeMap::new();
        for json in self.since_null().iter().copied() {
            let Json::Object(members) = json else { return Err(self.is_not("an object")) };
            entries.extend(members.iter().map(|(key, json)| (key.clone(), self.part(json))));
        }
        Ok(entries)
    }

    /// Returns the entries of an object whose values are strings.
    pub fn text_map(&self) -> Result<BTreeMap<String, String>, ImageError> {
        self.map()?.into_iter().map(|(key, value)| value.text().map(|text| (key, text))).collect()
    }

    /// A later `null` leaves a string or a number as it is.
    fn last_value(&self) -> Option<&'a Json> {
        self.occurrences.iter().copied().rfind(|json| !matches!(json, Json::Null))
    }

    /// A later `null` empties a list or a map.
    fn since_null(&self) -> &[&'a Json] {
        let last_null = self.occurrences.iter().rposition(|json| matches!(json, Json::Null));
        &self.occurrences[last_null.map_or(0, |position| position + 1)..]
    }

    fn part(&self, json: &'a Json) -> Value<'a> {
        Value { what: self.what, name: self.name, occurrences: vec![json] }
    }

    fn is_not(&self, expected: &str) -> ImageError {
        invalid(self.what, format!("expected {expected} in {}", self.name))
    }
}

/// Returns whether a key selects the field `name`, which is in ASCII.
pub fn is_key_of(key: &str, name: &str) -> bool {
    // Unicode folds two other letters to ASCII: the long s and the Kelvin sign.
    let fold = |letter: char| match letter {
        '\u{17f}' => 's',
        '\u{212a}' => 'k',
        other => other.to_ascii_lowercase(),
    };
    key.chars().map(fold).eq(name.chars().map(fold))
}

fn invalid(what: &str, reason: impl fmt::Display) -> ImageError {
    ImageError::Invalid(format!("cannot parse the image's {what}: {reason}"))
}

/// Unlike `serde_json::Value`, it keeps the order of keys and their repetitions.
enum Json {
    Null,
    Number(u64),
    Text(String),
    List(Vec<Json>),
    Object(Vec<(String, Json)>),
    /// A boolean, a fraction or a negative number. No field that Rialto reads can have one.
    Other,
}

impl<'de> Deserialize<'de> for Json {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(JsonVisitor)
    }
}

struct JsonVisitor;

impl<'de> Visitor<'de> for JsonVisitor {
    type Value = Json;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a JSON value")
    }

    fn visit_unit<E>(self) -> Result<Json, E> {
        Ok(Json::Null)
    }

    fn visit_bool<E>(self, _: bool) -> Result<Json, E> {
        Ok(Json::Other)
    }

    fn visit_i64<E>(self, _: i64) -> Result<Json, E> {
        Ok(Json::Other)
    }

    fn visit_f64<E>(self, _: f64) -> Result<Json, E> {
        Ok(Json::Other)
    }

    fn visit_u64<E>(self, number: u64) -> Result<Json, E> {
        Ok(Json::Number(number))
    }

    fn visit_str<E>(self, text: &str) -> Result<Json, E> {
        Ok(Json::Text(text.to_owned()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut access: A) -> Result<Json, A::Error> {
        let mut items = Vec::new();
        while let Some(item) = access.next_element::<Json>()? {
            items.push(item);
        }
        Ok(Json::List(items))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut access: A) -> Result<Json, A::Error> {
        let mut members = Vec::new();
        while let Some(member) = access.next_entry::<String, Json>()? {
            members.push(member);
        }
        Ok(Json::Object(members))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn user(json: &str) -> Result<String, ImageError> {
        let document = Document::parse("configuration", json.as_bytes())?;
        document.root().field("config")?.field("User")?.text()
    }

    #[test]
    fn the_last_key_that_matches_in_any_case_applies() {
        for json in [
            r#"{"CONFIG": {"user": "app"}}"#,
            r#"{"config": {"u\u017fer": "app"}}"#,
            r#"{"config": {"user": "root", "User": "app"}}"#,
            r#"{"config": {"User": "root", "user": "app"}}"#,
            r#"{"config": {"User": "app", "user": null}}"#,
            r#"{"config": {"User": "app"}, "Config": {"Cmd": []}, "other": [true, -1, 0.5]}"#,
        ] {
            assert_eq!(user(json).unwrap(), "app", "{json}");
        }
        assert_eq!(user(r#"{"config": null}"#).unwrap(), "");
    }

    #[test]
    fn a_value_of_another_type_is_an_error() {
        let error = user(r#"{"config": {"user": 1000}}"#).unwrap_err().to_string();
        assert_eq!(error, "cannot parse the image's configuration: expected a string in User");
        assert!(user(r#"{"config": []}"#).is_err());
    }
}

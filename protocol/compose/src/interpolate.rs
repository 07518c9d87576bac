//! Variable interpolation: `$NAME`, `${NAME}` and Compose's forms for defaults and required variables.

use super::parse::join;
use super::quantity::shown;
use super::tree::{Node, Value};

/// The maximum nesting depth of defaults.
const DEPTH_MAX: u32 = 32;
/// The maximum number of unset variables that are reported for one value.
const UNSET_MAX: usize = 256;

/// An interpolation error.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum InterpolationError {
    /// A `${` that does not start a valid expression.
    Malformed,
    /// The variable of `${NAME:?message}` is not set.
    Required { name: String, message: String },
    /// Defaults are nested deeper than [`DEPTH_MAX`].
    TooDeep,
}

/// Interpolates the variables in `text`. `$$`, and a `$` without a name, give a literal dollar sign. An unset variable
/// without a default becomes empty and is added to `unset`.
///
/// # Errors
///
/// Returns the first error in the text.
pub fn fill(
    text: &str,
    lookup: &dyn Fn(&str) -> Option<String>,
    unset: &mut Vec<String>,
) -> Result<String, InterpolationError> {
    fill_within(text, lookup, unset, 0)
}

fn fill_within(
    text: &str,
    lookup: &dyn Fn(&str) -> Option<String>,
    unset: &mut Vec<String>,
    depth: u32,
) -> Result<String, InterpolationError> {
    if depth > DEPTH_MAX {
        return Err(InterpolationError::TooDeep);
    }
    let mut filled = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(at) = rest.find('$') {
        filled.push_str(&rest[..at]);
        rest = &rest[at + 1..];
        if let Some(after) = rest.strip_prefix('$') {
            filled.push('$');
            rest = after;
        } else if let Some(after) = rest.strip_prefix('{') {
            let end = closing(after).ok_or(InterpolationError::Malformed)?;
            let inner = &after[..end];
            rest = &after[end + 1..];
            filled.push_str(&braced(inner, lookup, unset, depth)?);
        } else {
            let (name, after) = rest.split_at(name_length(rest));
            rest = after;
            match name.is_empty() {
                // As in Compose, `$(date)` and `x$` stay as they are.
                true => filled.push('$'),
                false => filled.push_str(&plain(name, lookup, unset)),
            }
        }
    }
    filled.push_str(rest);
    Ok(filled)
}

/// Evaluates the expression between the braces.
fn braced(
    inner: &str,
    lookup: &dyn Fn(&str) -> Option<String>,
    unset: &mut Vec<String>,
    depth: u32,
) -> Result<String, InterpolationError> {
    let (name, rest) = inner.split_at(name_length(inner));
    if name.is_empty() {
        return Err(InterpolationError::Malformed);
    }
    if rest.is_empty() {
        return Ok(plain(name, lookup, unset));
    }
    // With a colon, an empty value counts as unset.
    let (colon, rest) = rest.strip_prefix(':').map_or((false, rest), |rest| (true, rest));
    let value = lookup(name).filter(|value| !(colon && value.is_empty()));
    let mut word = |word: &str| fill_within(word, lookup, unset, depth + 1);
    if let Some(default) = rest.strip_prefix('-') {
        return value.map_or_else(|| word(default), Ok);
    }
    if let Some(replacement) = rest.strip_prefix('+') {
        return if value.is_some() { word(replacement) } else { Ok(String::new()) };
    }
    if let Some(message) = rest.strip_prefix('?') {
        return match value {
            Some(value) => Ok(value),
            None => Err(InterpolationError::Required { name: name.into(), message: word(message)? }),
        };
    }
    Err(InterpolationError::Malformed)
}

fn plain(name: &str, lookup: &dyn Fn(&str) -> Option<String>, unset: &mut Vec<String>) -> String {
    lookup(name).unwrap_or_else(|| {
        if unset.len() < UNSET_MAX && !unset.iter().any(|known| known == name) {
            unset.push(name.to_string());
        }
        String::new()
    })
}

/// The length of the variable name at the start of `text`: letters, digits and underscores, with no leading digit.
fn name_length(text: &str) -> usize {
    if text.starts_with(|c: char| c.is_ascii_digit()) {
        return 0;
    }
    text.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(text.len())
}

/// Finds the matching closing brace. Nested braces, as in JSON, are balanced. If they are not, the last one closes.
fn closing(text: &str) -> Option<usize> {
    let mut open = 0;
    for (at, c) in text.char_indices() {
        match c {
            '{' => open += 1,
            '}' if open == 0 => return Some(at),
            '}' => open -= 1,
            _ => {}
        }
    }
    text.rfind('}')
}

/// A warning or error from interpolating a tree.
pub enum Diagnostic<'a> {
    Unset(&'a str),
    InterpolationError(&'a InterpolationError),
    /// The total size of all values exceeds the limit.
    TooMuch,
}

/// Interpolates every scalar value of a tree, but no key. `budget` is the remaining byte budget for all values.
/// `report` gets the node and its key path.
pub fn tree(
    node: &mut Node,
    path: &str,
    lookup: &dyn Fn(&str) -> Option<String>,
    budget: &mut usize,
    report: &mut dyn FnMut(&Node, &str, Diagnostic<'_>),
) {
    match &mut node.value {
        Value::Null | Value::Reset | Value::Cleared => {}
        Value::Scalar(text) => {
            let mut unset = Vec::new();
            let filled = match text.contains('$') {
                true => fill(text, lookup, &mut unset),
                false => Ok(std::mem::take(text)),
            };
            match filled {
                Ok(filled) if filled.len() <= *budget => {
                    *budget -= filled.len();
                    node.value = Value::Scalar(filled);
                }
                Ok(_) => report(node, path, Diagnostic::TooMuch),
                Err(fault) => report(node, path, Diagnostic::InterpolationError(&fault)),
            }
            for name in &unset {
                report(node, path, Diagnostic::Unset(name));
            }
        }
        Value::List(items) => items.iter_mut().for_each(|item| tree(item, path, lookup, budget, report)),
        Value::Map(entries) => {
            for entry in entries {
                tree(&mut entry.value, &join(path, &shown(&entry.key)), lookup, budget, report);
            }
        }
        Value::Override(value) => {
            let mut inner = Node { place: node.place, value: std::mem::replace(value, Value::Null) };
            tree(&mut inner, path, lookup, budget, report);
            **value = inner.value;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filled(text: &str) -> Result<String, InterpolationError> {
        let lookup = |name: &str| match name {
            "A" => Some("a".to_string()),
            "_b1" => Some("b".to_string()),
            "EMPTY" => Some(String::new()),
            _ => None,
        };
        fill(text, &lookup, &mut Vec::new())
    }

    #[test]
    fn every_compose_form_is_interpolated() {
        for (text, want) in [
            ("", ""),
            ("no dollar", "no dollar"),
            ("$A", "a"),
            ("${A}", "a"),
            ("x$A.y", "xa.y"),
            ("$_b1-$A", "b-a"),
            ("$$A $$$A $$$$", "$A $a $$"),
            ("${NONE}|$NONE|", "||"),
            ("${A:-x}${NONE:-x}${EMPTY:-x}", "axx"),
            ("${A-x}${NONE-x}${EMPTY-x}", "ax"),
            ("${A:+x}${NONE:+x}${EMPTY:+x}", "x"),
            ("${A+x}${NONE+x}${EMPTY+x}", "xx"),
            ("${A:?m}${A?m}${EMPTY?m}", "aa"),
            ("${NONE:-${NONE:-$A}}", "a"),
            ("${NONE:-${A}/x}y", "a/xy"),
            ("${NONE:-a b:c}", "a b:c"),
            ("${NONE:-$$}", "$"),
            ("${NONE:-{}", "{"),
            ("${A:-${NONE:?not looked at}}", "a"),
            ("größe ${NONE:-größe}", "größe größe"),
            (r#"${A:-{"x":1}} ${NONE:-{"x":{}}}"#, r#"a {"x":{}}"#),
            ("$ $1 $é $(date) ^$A.*)$", "$ $1 $é $(date) ^a.*)$"),
        ] {
            assert_eq!(filled(text).as_deref(), Ok(want), "{text}");
        }
    }

    #[test]
    fn malformed_expressions_are_rejected() {
        for text in ["${", "${}", "${A", "${1}", "${A!x}", "${A:}", "${ A}", "${A b}"] {
            assert_eq!(filled(text), Err(InterpolationError::Malformed), "{text}");
        }
        let required =
            |name: &str, message: &str| InterpolationError::Required { name: name.into(), message: message.into() };
        assert_eq!(filled("${NONE:?set it, $A}"), Err(required("NONE", "set it, a")));
        assert_eq!(filled("${EMPTY:?}"), Err(required("EMPTY", "")));
        let deep = format!("{}x{}", "${N:-".repeat(40), "}".repeat(40));
        assert_eq!(filled(&deep), Err(InterpolationError::TooDeep));
    }

    #[test]
    fn unset_variables_are_reported_once() {
        let mut unset = Vec::new();
        fill("$X ${Y} ${X} ${Z:-}", &|_| None, &mut unset).unwrap();
        assert_eq!(unset, ["X", "Y"]);
    }
}

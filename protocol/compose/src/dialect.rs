//! Rewrites text that Compose's YAML parser accepts and YAML 1.2 forbids, such as a quoted value whose second line is
//! not indented.
//!
//! The YAML library reports the position of each such place. Every line keeps its number.

use serde_saphyr::granit_parser::{ErrorKind, Parser, ScanError};

/// The maximum amount of text that is parsed again for the files of one app, in bytes. Each repair parses its file once.
const REPARSED_BYTES_MAX: usize = 16 << 20;
/// The indentation that a repair adds. It is deeper than the keys of a file.
const INDENT: usize = 64;

/// Returns the text with its repairs, or `None` if it needs none or too many. `spent` counts the bytes that are parsed.
pub fn repaired(text: &str, spent: &mut usize) -> Option<String> {
    let (mut text, mut is_repaired) = (text.to_string(), false);
    while *spent < REPARSED_BYTES_MAX {
        *spent += text.len();
        let options = serde_saphyr::granit_parser::options! { emit_comments: false };
        let error = Parser::new_from_str_with_options(&text, options).find_map(Result::err);
        let Some((at, removed, inserted)) = error.and_then(|error| repair(&text, &error)) else {
            return is_repaired.then_some(text);
        };
        text.replace_range(at..at + removed, &inserted);
        is_repaired = true;
    }
    None
}

/// The offset of the edit that removes an error, the number of bytes that it deletes, and the text that it inserts.
fn repair(text: &str, error: &ScanError) -> Option<(usize, usize, String)> {
    let at = error.marker().byte_offset()?;
    let (before, after) = text.split_at_checked(at)?;
    let line = before.rfind(['\n', '\r']).map_or(0, |end| end + 1);
    match error.kind() {
        // Indentation is not part of a quoted value.
        ErrorKind::InvalidQuotedScalarIndent | ErrorKind::TabInIndentation => Some((line, 0, " ".repeat(INDENT))),
        ErrorKind::TabInBlockIndentation if is_in_flow(&before[..line]) => Some((line, 0, " ".repeat(INDENT))),
        ErrorKind::CommentNotSeparated if after.starts_with('#') => Some((at, 0, " ".into())),
        ErrorKind::PlainScalarStartsWithDashFlowIndicator if after.starts_with('-') => Some((at, 1, "'-'".into())),
        ErrorKind::UnknownQuotedScalarEscape => escaped_apostrophe(after).map(|offset| (at + offset, 1, String::new())),
        _ => None,
    }
}

/// Whether the text ends inside brackets or braces.
fn is_in_flow(text: &str) -> bool {
    let options = serde_saphyr::granit_parser::options! { emit_comments: false };
    Parser::new_from_str_with_options(text, options).find_map(Result::err).is_some_and(|error| {
        matches!(
            error.kind(),
            ErrorKind::UnclosedFlowCollection { .. }
                | ErrorKind::UnexpectedEofFlowSequence
                | ErrorKind::UnexpectedEofFlowMapping
        )
    })
}

/// The offset of the first `\'` in the double-quoted value with which `text` starts.
fn escaped_apostrophe(text: &str) -> Option<usize> {
    let mut rest = text.char_indices().skip(1);
    while let Some((at, c)) = rest.next() {
        if c == '"' {
            break;
        }
        if c == '\\' && rest.next()?.1 == '\'' {
            return Some(at);
        }
    }
    None
}

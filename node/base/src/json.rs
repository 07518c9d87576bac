//! Bounds the memory that untrusted JSON takes once it is parsed.
//!
//! The length of the text is no such bound: `{}` can become a structure of a kilobyte.

/// The maximum number of objects in a document.
const OBJECTS_MAX: usize = 20_000;
/// The maximum number of fields and array items in a document.
const VALUES_MAX: usize = 250_000;

/// A document with too many parts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("it has more than {OBJECTS_MAX} objects or {VALUES_MAX} values")]
#[non_exhaustive]
pub struct TooManyValues;

/// Counts the parts of a document without allocating. It does not check the syntax.
pub fn check_size(json: &[u8]) -> Result<(), TooManyValues> {
    let (mut objects, mut values, mut is_in_string) = (0, 0, false);
    let mut bytes = json.iter();
    while let Some(byte) = bytes.next() {
        match (byte, is_in_string) {
            (b'"', _) => is_in_string = !is_in_string,
            (b'\\', true) => _ = bytes.next(),
            (b'{', false) => objects += 1,
            (b',' | b'[', false) => values += 1,
            _ => {}
        }
    }
    if objects <= OBJECTS_MAX && values <= VALUES_MAX { Ok(()) } else { Err(TooManyValues) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn objects_and_values_are_counted_outside_strings() {
        let array = |item: &str, count: usize| check_size(format!("[{}]", vec![item; count].join(",")).as_bytes());
        assert_eq!((array("{}", OBJECTS_MAX), array("{}", OBJECTS_MAX + 1)), (Ok(()), Err(TooManyValues)));
        assert_eq!((array("0", VALUES_MAX), array("0", VALUES_MAX + 1)), (Ok(()), Err(TooManyValues)));
        assert_eq!(array(r#""\"{,[\\""#, VALUES_MAX), Ok(()));
    }
}

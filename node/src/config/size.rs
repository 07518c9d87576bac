//! Parses sizes such as `512m`, `2g`, `16GiB` and `1073741824`. All units are binary.

use std::fmt;
use std::str::FromStr;

use rialto_primitives::parse_size;
use serde::de::{Deserialize, Deserializer, Error, Visitor};

/// A size in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Size(pub u64);

impl FromStr for Size {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let wrong =
            || format!("{text:?} is not a valid size; use bytes or a number with k, m, g or t, such as 512m or 16GiB");
        let bytes = parse_size(text).ok_or_else(wrong)?;
        // A fraction of bytes, such as `1.5`, has lost its unit.
        let lacks_unit = text.contains('.') && !text.to_ascii_lowercase().contains(['k', 'm', 'g', 't']);
        if bytes == 0 || lacks_unit { Err(wrong()) } else { Ok(Self(bytes)) }
    }
}

impl<'de> Deserialize<'de> for Size {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Reader;
        impl Visitor<'_> for Reader {
            type Value = Size;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a size such as \"2g\" or a number of bytes")
            }

            fn visit_str<E: Error>(self, text: &str) -> Result<Size, E> {
                text.parse().map_err(E::custom)
            }

            fn visit_i64<E: Error>(self, bytes: i64) -> Result<Size, E> {
                u64::try_from(bytes)
                    .ok()
                    .filter(|bytes| *bytes > 0)
                    .map(Size)
                    .ok_or_else(|| E::custom("a size must be greater than 0"))
            }
        }
        deserializer.deserialize_any(Reader)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn common_size_formats_are_parsed() {
        let read = [
            ("512m", 512 << 20),
            ("2g", 2 << 30),
            ("16GiB", 16 << 30),
            ("1.5g", 3 << 29),
            ("4096", 4096),
            (" 1 KiB ", 1024),
            ("1t", 1 << 40),
        ];
        for (text, bytes) in read {
            assert_eq!(text.parse(), Ok(Size(bytes)), "{text}");
        }
        for text in ["", "g", "0", "-1", "1x", "1.5", "99999999999t", "1e3m", "1..2g", "NaNg", "infg"] {
            assert!(text.parse::<Size>().is_err(), "{text}");
        }
    }

    proptest! {
        #[test]
        fn any_text_is_a_size_or_an_error(text in "\\PC{0,24}") {
            let _ = text.parse::<Size>();
        }

        #[test]
        fn whole_sizes_round_trip(number in 1u64..1_000_000, unit in 0usize..5) {
            let names = ["", "k", "m", "g", "t"];
            prop_assert_eq!(format!("{number}{}", names[unit]).parse(), Ok(Size(number << (10 * unit))));
        }
    }
}

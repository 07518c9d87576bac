//! Parses the keys of `rialto top`.

use crate::args::TopOrder;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Key {
    Quit,
    Sort(TopOrder),
    Up,
    Down,
    PageUp,
    PageDown,
    Home,
    End,
}

/// Returns the known keys in a chunk of terminal input.
pub fn parse(mut input: &[u8]) -> Vec<Key> {
    let mut keys = Vec::new();
    while !input.is_empty() {
        let length = match input {
            // An escape sequence ends with a byte from `@` to `~`.
            [0x1b, b'[' | b'O', rest @ ..] => {
                rest.iter().position(|byte| (b'@'..=b'~').contains(byte)).map_or(input.len(), |last| last + 3)
            }
            _ => 1,
        };
        let (key, rest) = input.split_at(length);
        keys.extend(key_of(key));
        input = rest;
    }
    keys
}

fn key_of(bytes: &[u8]) -> Option<Key> {
    Some(match bytes {
        // Raw mode passes Ctrl-C and Ctrl-D on as bytes.
        b"q" | b"\x03" | b"\x04" => Key::Quit,
        b"c" => Key::Sort(TopOrder::Cpu),
        b"m" => Key::Sort(TopOrder::Memory),
        b"n" => Key::Sort(TopOrder::Name),
        b"k" | b"\x1b[A" | b"\x1bOA" => Key::Up,
        b"j" | b"\x1b[B" | b"\x1bOB" => Key::Down,
        b"\x1b[5~" => Key::PageUp,
        b" " | b"\x1b[6~" => Key::PageDown,
        b"g" | b"\x1b[H" | b"\x1bOH" | b"\x1b[1~" => Key::Home,
        b"G" | b"\x1b[F" | b"\x1bOF" | b"\x1b[4~" => Key::End,
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_escape_sequence_is_skipped_whole() {
        let keys = parse(b"\x1b[B\x1b[1;5mx\x1b[6~m\x1bq\x1b[");
        assert_eq!(keys, [Key::Down, Key::PageDown, Key::Sort(TopOrder::Memory), Key::Quit]);
    }
}

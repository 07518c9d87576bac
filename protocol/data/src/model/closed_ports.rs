//! Describes the ports at which others cannot reach a running task. The task's claim carries the text as its reason.

/// The start of every such text.
const PREFIX: &str = "unreachable: ";

/// Describes the ports without a listener, and those with a listener only on loopback. `None` if there are none.
pub fn describe(closed: &[u16], on_loopback: &[u16]) -> Option<String> {
    let list = |ports: &[u16]| ports.iter().map(u16::to_string).collect::<Vec<_>>().join(", ");
    let mut parts = Vec::new();
    if !closed.is_empty() {
        parts.push(format!("nothing listens at port {}", list(closed)));
    }
    if !on_loopback.is_empty() {
        parts.push(format!("it listens only on loopback at port {}, and must listen on 0.0.0.0", list(on_loopback)));
    }
    (!parts.is_empty()).then(|| format!("{PREFIX}{}", parts.join("; ")))
}

/// Whether a text comes from [`describe`].
pub fn is_description(text: &str) -> bool {
    text.starts_with(PREFIX)
}

/// Whether a text comes from [`describe`] and names this port.
pub fn names(text: &str, port: u16) -> bool {
    is_description(text) && text.split([' ', ',', ';']).any(|word| word.parse::<u16>() == Ok(port))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_description_names_its_ports() {
        let text = describe(&[80, 81], &[8000]).unwrap();
        assert_eq!([80, 81, 8000, 800, 0].map(|port| names(&text, port)), [true, true, true, false, false]);
        assert!(!names("cannot connect to port 80", 80));
        assert_eq!(describe(&[], &[]), None);
    }
}

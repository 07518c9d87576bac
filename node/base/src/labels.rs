//! Validates a machine's labels, which come from its configuration and from the API.

/// Maximum length of a label or resource name, in bytes.
pub const NAME_MAX: usize = 63;
/// Maximum length of a label value, in bytes.
pub const VALUE_MAX: usize = 255;

/// Validates one label.
pub fn check_label(key: &str, value: &str) -> Result<(), String> {
    let sound = |c: char| c.is_ascii_alphanumeric() || "._-/".contains(c);
    if !(1..=NAME_MAX).contains(&key.len()) || !key.chars().all(sound) {
        let key = short(key);
        return Err(format!(
            "{key:?} is not a valid label name; use key=value with a key of at most {NAME_MAX} letters, digits and \
             ._-/"
        ));
    }
    check_value(value).map_err(|reason| format!("the label {key} {reason}"))
}

/// Validates the value of a label.
pub fn check_value(value: &str) -> Result<(), String> {
    if value.len() > VALUE_MAX {
        return Err(format!("is {} bytes long, which exceeds the limit of {VALUE_MAX}", value.len()));
    }
    // A constraint cannot express these characters.
    match value.chars().find(|c| c.is_control() || *c == '|') {
        Some(c) => Err(format!("contains {c:?}, which no constraint can match")),
        None => Ok(()),
    }
}

/// Shortens invalid input for an error message.
pub fn short(text: &str) -> String {
    text.chars().take(64).collect()
}

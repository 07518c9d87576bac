//! Limits on an app that the app file parser, the API and the ledger all enforce.

/// The maximum number of replicas of one service, and of tasks in one app.
pub const REPLICAS_MAX: u32 = 100_000;
/// The maximum number of labels of one machine. Every peer stores them all.
pub const MACHINE_LABELS_MAX: usize = 64;
/// The maximum number of services in one app.
pub const SERVICES_MAX: usize = 1_000;
/// The maximum number of ports and port ranges of one service.
pub const PORTS_MAX: usize = 100;
/// The maximum number of ports in all ranges of one service.
pub const PORT_NUMBERS_MAX: usize = 20_000;
/// The maximum number of host ports that one task reserves on its machine. Its claim lists each of them.
pub const RESERVED_PORTS_MAX: usize = 1_000;
/// The maximum number of constraints of one service.
pub const CONSTRAINTS_MAX: usize = 32;

/// Whether `name` is a valid image name. A valid name has no special meaning in a path or a shell command.
pub fn is_image_name(name: &str) -> bool {
    let sound = |c: char| c.is_ascii_alphanumeric() || "._-/:@+".contains(c);
    let parts_sound = name.split('/').all(|part| !part.is_empty() && part != "." && part != "..");
    name.len() <= 255 && name.chars().all(sound) && parts_sound && !name.starts_with('-')
}

//! Limits on an app that the app file parser, the API and the ledger all enforce.

/// The most replicas that one service, and tasks that one app, can ask for.
pub const REPLICAS_MAX: u32 = 100_000;
/// The most services of one app.
pub const SERVICES_MAX: usize = 1_000;
/// The most ports of one service.
pub const PORTS_MAX: usize = 100;
/// The most constraints of one service.
pub const CONSTRAINTS_MAX: usize = 32;

/// Whether `name` can name an image: nothing in it means anything to a path or a shell.
pub fn is_image_name(name: &str) -> bool {
    let sound = |c: char| c.is_ascii_alphanumeric() || "._-/:@+".contains(c);
    let parts_sound = name.split('/').all(|part| !part.is_empty() && part != "." && part != "..");
    name.len() <= 255 && name.chars().all(sound) && parts_sound && !name.starts_with('-')
}

//! Parses `logging`. Earlier releases ignored the key, so a value that does not apply is a warning and never an error.

use super::keys;
use super::parse::{Reader, join};
use super::quantity::{self, shown};
use super::tree::{Node, Value};
use crate::model::ServiceSpec;
use crate::model::options::Logging;

/// The default of `max-file` for Docker's driver `local`. That of `json-file` is 1.
const LOCAL_FILES: u32 = 5;

/// Parses the value of `logging`.
pub fn read(reader: &mut Reader, node: Node, path: &str, service: &mut ServiceSpec) {
    let Some(mut level) = reader.level(node, path, &keys::LOGGING) else { return };
    let (driver_path, options_path) = (join(path, "driver"), join(path, "options"));
    let driver = level.remove("driver").and_then(|entry| Some((reader.text(&entry.value, &driver_path)?, entry.at)));
    let entries = level.remove("options").and_then(|entry| reader.map(entry.value, &options_path)).unwrap_or_default();
    let mut options = Vec::new();
    for entry in entries.into_iter().filter(|entry| !matches!(entry.value.value, Value::Null)) {
        let path = join(&options_path, &entry.key);
        options.extend(reader.text(&entry.value, &path).map(|text| (entry.key, text, entry.at, path)));
    }
    let mut logging = Logging::default();
    match driver.as_ref().map(|(name, at)| (name.as_str(), *at)) {
        None | Some(("" | "json-file", _)) => {}
        Some(("local", _)) => logging.max_files = Some(LOCAL_FILES),
        Some(("none", _)) => {
            logging.disabled = true;
            options.clear();
        }
        Some((other, at)) => {
            let message = format!(
                "ignored: there is no driver '{}'; each machine stores its tasks' output for `rialto logs`, and can \
                 forward it to a log receiver",
                shown(other)
            );
            return reader.warn(at, &driver_path, message);
        }
    }
    let has_size = options.iter().any(|(key, ..)| key == "max-size");
    for (key, text, at, path) in options {
        let applied = match key.as_str() {
            // Docker's notation for no limit.
            "max-size" if text == "-1" => Ok(()),
            "max-size" => quantity::memory(&text).map(|bytes| logging.max_size_bytes = Some(bytes)),
            "max-file" if has_size => files(&text).map(|count| logging.max_files = Some(count)),
            "max-file" => Err("max-file applies only with max-size".into()),
            "compress" => Err("a machine compresses all older output".into()),
            _ => Err("only max-size and max-file apply".into()),
        };
        if let Err(reason) = applied {
            reader.warn(at, &path, format!("ignored: {reason}"));
        }
    }
    logging.max_files = logging.max_files.filter(|count| *count > 1 && logging.max_size_bytes.is_some());
    let mut all = service.options().clone();
    all.logging = logging;
    service.set_options(all);
}

fn files(text: &str) -> Result<u32, String> {
    let count = text.parse().ok().filter(|count| *count > 0);
    count.ok_or_else(|| format!("invalid number of files '{}'", shown(text)))
}

#[cfg(test)]
mod tests {
    use crate::parse;

    #[test]
    fn options_apply_or_warn_and_change_no_revision() {
        let read = |keys: &str| parse(&format!("services: {{web: {{image: a, {keys}}}}}"), "f").unwrap();
        let plain = read("").spec.services["web"].revision();
        for (logging, bytes, warning) in [
            ("{driver: json-file}", None, ""),
            ("{driver: none, options: {max-size: 1m}}", Some(0), ""),
            ("{options: {max-size: 10m}}", Some(10 << 20), ""),
            ("{driver: json-file, options: {max-size: 10m, max-file: '3'}}", Some(30 << 20), ""),
            ("{driver: local, options: {max-size: 1m}}", Some(5 << 20), ""),
            ("{driver: local, options: {max-size: '-1', max-file: 2}}", None, ""),
            ("{options: {max-file: 3}}", None, "only with max-size"),
            ("{options: {max-size: much}}", None, "invalid size"),
            ("{options: {max-size: 1m, max-file: 0}}", Some(1 << 20), "invalid number of files"),
            ("{options: {tag: web, labels: null}}", None, "only max-size and max-file"),
            ("{driver: syslog, options: {max-size: 1m}}", None, "no driver 'syslog'"),
        ] {
            let app = read(&format!("logging: {logging}"));
            let web = &app.spec.services["web"];
            assert_eq!((web.options().logging.bytes_max(), web.revision()), (bytes, plain), "{logging}");
            assert_eq!(app.warnings.len(), usize::from(!warning.is_empty()), "{logging}");
            assert!(app.warnings.iter().all(|one| one.message.contains(warning)), "{:?}", app.warnings);
        }
    }
}

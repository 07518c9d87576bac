//! Parses `x-rialto.secret_env`, which gives variables the values of top-level secrets.

use super::parse::{Reader, join};
use super::quantity::shown;
use super::secrets;
use super::tree::{Entry, Node};
use crate::model::secret_env::name_fault;
use crate::model::volume::Content;
use crate::model::{Container, ServiceSpec};

/// Call it after the service's `environment` and `secrets` are parsed.
pub fn read(reader: &mut Reader, node: Node, path: &str, service: &mut ServiceSpec) {
    let known = reader.secrets.clone();
    let mut options = service.container.options().clone();

    for Entry { key: variable, at, value } in reader.map(node, path).unwrap_or_default() {
        let path = join(path, &variable);
        if let Some(message) = name_fault(&variable) {
            reader.error(at, &path, message);
            continue;
        }

        // The message leaves out the text, because a user may have put the password itself here.
        let undefined = "expected the name of an entry in the top-level secrets";
        let find = |name: &str| known.get_key_value(name).ok_or_else(|| undefined.to_string());
        let Some((name, secret)) = reader.value(&value, &path, find) else { continue };

        match mount(&mut service.container, name, secret) {
            Ok(file) => {
                // A file that also serves Docker Compose keeps its plain value, which must not reach the cluster.
                service.environment.remove(&variable);
                options.secret_env.insert(variable, file);
            }
            Err(message) => reader.error(value.place, &path, message),
        }
    }

    service.container.set_options(options);
}

/// Returns the path of a secret's file. If the service does not mount the secret yet, it gets the usual mount.
fn mount(container: &mut Container, name: &str, secret: &Content) -> Result<String, String> {
    let files = &container.mounts.files;
    if let Some(file) = files.iter().find(|file| file.content == *secret) {
        return Ok(file.path.clone());
    }

    let file = secrets::usual_file(name, secret.clone());
    let path = file.path.clone();
    if container.mounts_at(&path) || files.iter().any(|other| other.path == path) {
        let name = shown(name);
        return Err(format!("something else is mounted at {path}; list {name} under secrets with another target"));
    }
    container.mounts.files.push(file);
    Ok(path)
}

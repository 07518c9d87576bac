//! Exempts tasks from the AppArmor profiles of the host's programs.
//!
//! AppArmor attaches a profile to an unconfined process by the path of its program, even in a container. The host's
//! profile for `/usr/sbin/mysqld` would then keep an image's mysqld from its own files. AppArmor searches only the
//! process's policy namespace, so tasks run in an empty one. Unlike a profile, that needs no policy compiler.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use rialto_data::model::Container;
use rialto_data::model::host_namespace::HostNamespace;

const POLICY: &str = "/sys/kernel/security/apparmor";
const ATTRIBUTES: &str = "/proc/thread-self/attr/apparmor";
/// All peers of a host share this namespace. It exists until the next boot.
const NAMESPACE: &str = "rialto";

/// Moves the programs that this thread and its future children execute into the empty namespace. If the kernel refuses,
/// they run under the host's profiles.
pub fn leave_host_profiles(container: &Container) {
    // Such a task administers the host, and may start the host's own daemons.
    if container.privileged && container.host_namespaces.contains(&HostNamespace::Pid) {
        return;
    }
    let (policy, attributes) = (Path::new(POLICY), Path::new(ATTRIBUTES));
    let reads = |file: &Path, value: &str| fs::read_to_string(file).is_ok_and(|text| text.trim() == value);
    // The tasks of a confined peer stay confined.
    if reads(&attributes.join("current"), "unconfined") && !reads(&policy.join(".stacked"), "yes") {
        let _ = create_namespace(&policy.join("policy/namespaces"));
        let _ = fs::write(attributes.join("exec"), format!("exec :{NAMESPACE}:unconfined"));
    }
}

/// Creates the namespace, or fails if it exists. Two concurrent `mkdir` calls for one name trigger a `BUG` in
/// Linux 6.1, so all processes of the host take turns.
fn create_namespace(namespaces: &Path) -> io::Result<()> {
    let turn = File::open(namespaces)?;
    turn.lock()?;
    fs::create_dir(namespaces.join(NAMESPACE))
}

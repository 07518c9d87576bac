//! Parses user-supplied seccomp profiles in the OCI format or in Docker's, which adds conditions on architecture,
//! kernel and capabilities.

use libcontainer::oci_spec::runtime::{Arch, Capabilities, LinuxSeccomp};
use serde_json::{Map, Value};

use super::seccomp::ARCH_32_BIT;

/// Parses a profile for a task with these capabilities.
///
/// # Errors
///
/// Returns a message that describes the invalid part.
pub fn read(json: &str, caps: Option<&Capabilities>) -> Result<LinuxSeccomp, String> {
    let invalid = |error: serde_json::Error| format!("invalid seccomp profile: {error}");
    let mut profile: Map<String, Value> = serde_json::from_str(json).map_err(invalid)?;
    // Docker lists architectures with their 32-bit variants, and OCI uses a flat list. Always include the native one,
    // and its 32-bit variant if either list names it.
    let lists = [profile.remove("archMap"), profile.remove("architectures")];
    let smaller =
        ARCH_32_BIT.filter(|arch| lists.iter().flatten().any(|list| mentions(list, &serde_json::json!(arch))));
    let architectures: Vec<Arch> = [Arch::ScmpArchNative].into_iter().chain(smaller).collect();
    profile.insert("architectures".into(), serde_json::json!(architectures));
    let word = |capability| serde_json::to_value(capability).ok().and_then(|word| word.as_str().map(str::to_owned));
    let caps: Vec<String> = caps.into_iter().flatten().filter_map(word).collect();
    let holds = |name: &str| caps.iter().any(|capability| same_capability(capability, name));
    let rules = match profile.remove("syscalls") {
        Some(Value::Array(rules)) => rules,
        None => Vec::new(),
        Some(_) => return Err("invalid seccomp profile: syscalls must be a list".into()),
    };
    let rules: Vec<Value> = rules.into_iter().filter_map(|rule| applies(rule, &holds)).collect();
    profile.insert("syscalls".into(), rules.into());
    serde_json::from_value(profile.into()).map_err(invalid)
}

/// Returns whether `within` contains `wanted` at any depth.
fn mentions(within: &Value, wanted: &Value) -> bool {
    match within {
        Value::Array(list) => list.iter().any(|one| mentions(one, wanted)),
        Value::Object(object) => object.values().any(|one| mentions(one, wanted)),
        one => one == wanted,
    }
}

/// Compares capability names, with or without `CAP_`.
fn same_capability(one: &str, other: &str) -> bool {
    let bare = |name: &str| name.to_ascii_uppercase().trim_start_matches("CAP_").replace('_', "");
    bare(one) == bare(other)
}

/// Converts a rule to the OCI format. Returns `None` if it does not apply to this task and architecture.
fn applies(mut rule: Value, holds: &impl Fn(&str) -> bool) -> Option<Value> {
    let object = rule.as_object_mut()?;
    let (includes, excludes) = (object.remove("includes"), object.remove("excludes"));
    let texts = |of: &Option<Value>, key: &str| -> Vec<String> {
        let list = of.as_ref().and_then(|of| of.get(key)?.as_array().cloned()).unwrap_or_default();
        list.iter().filter_map(|one| one.as_str().map(Into::into)).collect()
    };
    let architecture = match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    };
    let arches = texts(&includes, "arches");
    let included = texts(&includes, "caps").iter().all(|cap| holds(cap))
        && (arches.is_empty() || arches.iter().any(|arch| arch == architecture));
    let excluded = texts(&excludes, "caps").iter().any(|cap| holds(cap))
        || texts(&excludes, "arches").iter().any(|arch| arch == architecture);
    if !included || excluded {
        return None;
    }
    // Docker's older form has one name; OCI's has a list.
    if let Some(name) = object.remove("name") {
        object.insert("names".into(), Value::Array(vec![name]));
    }
    object.remove("comment");
    if object.get("args").is_some_and(Value::is_null) {
        object.remove("args");
    }
    // Profiles put the mask in `value`, but the library reads it from `valueTwo`. A mask of 0 would match everything.
    for argument in object.get_mut("args").and_then(Value::as_array_mut).into_iter().flatten() {
        if argument["op"] == "SCMP_CMP_MASKED_EQ" {
            let value = argument["valueTwo"].as_u64().unwrap_or(0);
            argument["valueTwo"] = std::mem::replace(&mut argument["value"], value.into());
        }
    }
    Some(rule)
}

#[cfg(test)]
mod tests {
    use super::*;
    use libcontainer::oci_spec::runtime::Capability;

    const DOCKER: &str = r#"{
        "defaultAction": "SCMP_ACT_ERRNO", "defaultErrnoRet": 1,
        "archMap": [{"architecture": "SCMP_ARCH_X86_64", "subArchitectures": ["SCMP_ARCH_X86", "SCMP_ARCH_X32"]},
                    {"architecture": "SCMP_ARCH_AARCH64", "subArchitectures": ["SCMP_ARCH_ARM"]}],
        "syscalls": [
            {"names": ["read", "write"], "action": "SCMP_ACT_ALLOW"},
            {"name": "close", "action": "SCMP_ACT_ALLOW", "args": null, "comment": "x"},
            {"names": ["mount"], "action": "SCMP_ACT_ALLOW", "includes": {"caps": ["CAP_SYS_ADMIN"]}},
            {"names": ["clone"], "action": "SCMP_ACT_ALLOW", "excludes": {"caps": ["CAP_SYS_ADMIN"]},
             "args": [{"index": 0, "value": 2114060288, "valueTwo": 0, "op": "SCMP_CMP_MASKED_EQ"}]},
            {"names": ["s390_runtime_instr"], "action": "SCMP_ACT_ALLOW", "includes": {"arches": ["s390"]}}
        ]}"#;

    #[test]
    fn docker_rules_apply_by_capability_and_architecture() {
        let names = |caps: &Capabilities| -> Vec<String> {
            let read = read(DOCKER, Some(caps)).unwrap();
            read.syscalls().iter().flatten().flat_map(|rule| rule.names().clone()).collect()
        };
        assert_eq!(names(&Capabilities::default()), ["read", "write", "close", "clone"]);
        assert_eq!(names(&[Capability::SysAdmin].into_iter().collect()), ["read", "write", "close", "mount"]);
        assert!(read("{}", None).is_err() && read("[]", None).is_err());
    }

    #[test]
    fn programs_of_32_bits_run_where_the_profile_names_them() {
        let both: Vec<Arch> = [Arch::ScmpArchNative].into_iter().chain(ARCH_32_BIT).collect();
        let row = r#"{"defaultAction": "SCMP_ACT_ERRNO", "architectures": ["SCMP_ARCH_X86", "SCMP_ARCH_ARM"]}"#;
        let silent = r#"{"defaultAction": "SCMP_ACT_ERRNO"}"#;
        for (json, wanted) in [(DOCKER, &both[..]), (row, &both[..]), (silent, &both[..1])] {
            assert_eq!(read(json, None).unwrap().architectures().as_deref(), Some(wanted), "{json}");
        }
    }

    #[test]
    fn the_mask_is_moved_to_value_two() {
        let read = read(DOCKER, None).unwrap();
        let clone = read.syscalls().iter().flatten().find_map(|rule| rule.args().as_ref()).unwrap();
        assert_eq!((clone[0].value(), clone[0].value_two()), (0, Some(2_114_060_288)));
    }
}

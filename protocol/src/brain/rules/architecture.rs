//! Keeps tasks off machines whose CPU architecture their image lacks.

use crate::base::ids::{AppId, PeerId};
use crate::brain::env::Env;
use crate::ledger::index::Image;
use crate::model::app::registry_of;
use crate::model::constraint::{ARCHITECTURE, architecture_32_bit};
use crate::model::{Machine, ServiceSpec};
use crate::wire::PROTOCOL_V6;

/// The architecture requirement that a machine does not meet, in the form of a constraint. A machine that reports
/// no architecture meets every requirement.
pub(super) fn unmet_architecture(env: &Env, app: &AppId, machine: &Machine, service: &ServiceSpec) -> Option<String> {
    let own = machine.architecture()?;
    if let Some(wanted) = service.placement.architecture.as_deref().filter(|wanted| *wanted != own) {
        return Some(format!("{ARCHITECTURE} == {wanted} (from the platform key)"));
    }

    // Older peers refuse to pull a 32-bit image.
    let narrow = if machine.protocol >= PROTOCOL_V6 { architecture_32_bit(own) } else { None };
    let listed = &service.placement.image_architectures;
    let wanted = match listed.is_empty() {
        true => other_architecture_of_import(env, app, service, own)?.to_string(),
        false if listed.iter().any(|one| one == own || narrow == Some(one.as_str())) => return None,
        false => listed.join("|"),
    };
    Some(format!("{ARCHITECTURE} == {wanted} (from the image)"))
}

/// The architecture of an imported image, unless it is `own`. A machine stores only images that it can run, so the
/// machines that have the image show its architecture.
fn other_architecture_of_import<'a>(env: &'a Env, app: &AppId, service: &ServiceSpec, own: &str) -> Option<&'a str> {
    if registry_of(&service.image).is_some() {
        return None;
    }
    let index = env.state.index();
    let (name, holders) = index.stored_image(&app.namespace, &service.image)?;
    let is_used = |image: &Image| service.image_digest.as_ref().is_none_or(|digest| *digest == image.digest);
    let architecture_of = |peer: &PeerId| index.machines.get(peer).and_then(|machine| machine.architecture());
    let mut other = None;
    for (peer, image) in holders.iter().filter(|(_, image)| is_used(image)) {
        // A machine that reports no architecture may have this one.
        other = Some((architecture_of(peer).filter(|found| *found != own)?, image));
    }
    other.filter(|(_, image)| index.brought(name, &image.digest) > 0).map(|(architecture, _)| architecture)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::brain::test_support::{app, founder, machine};

    fn with_architecture(architecture: &str) -> Machine {
        Machine { labels: [(ARCHITECTURE.to_string(), architecture.to_string())].into(), ..machine(0) }
    }

    #[test]
    fn a_machine_must_have_an_architecture_of_the_image_and_the_platform() {
        let (brain, shop) = (founder(), app("shop"));
        let mut web = ServiceSpec { image: "r.example/web".into(), ..ServiceSpec::default() };
        let unmet = |web: &ServiceSpec, own| unmet_architecture(&brain.env, &shop, &with_architecture(own), web);
        assert_eq!(unmet(&web, "riscv64"), None);
        web.placement.image_architectures = vec!["amd64".into(), "arm64".into()];
        assert_eq!(unmet(&web, "arm64"), None);
        assert_eq!(unmet(&web, "riscv64").unwrap(), "node.platform.arch == amd64|arm64 (from the image)");
        web.placement.architecture = Some("amd64".into());
        assert!(unmet(&web, "arm64").is_some() && unmet(&web, "amd64").is_none());
        assert_eq!(unmet_architecture(&brain.env, &shop, &machine(0), &web), None);
    }

    #[test]
    fn a_32_bit_image_is_placed_on_the_64_bit_machines_of_its_family() {
        let brain = founder();
        let mut web = ServiceSpec { image: "r.example/web".into(), ..ServiceSpec::default() };
        web.placement.image_architectures = vec!["arm".into()];

        let is_met = |own: &str, protocol: u32| {
            let machine = Machine { protocol, ..with_architecture(own) };
            unmet_architecture(&brain.env, &app("shop"), &machine, &web).is_none()
        };
        assert_eq!(["arm", "arm64", "amd64"].map(|own| is_met(own, PROTOCOL_V6)), [true, true, false]);
        assert!(!is_met("arm64", PROTOCOL_V6 - 1));
    }

    #[test]
    fn an_imported_image_has_the_architecture_of_the_machines_that_store_it() {
        let (mut brain, shop, holder) = (founder(), app("shop"), PeerId([2; 32]));
        brain.index_mut().machine(holder, Arc::new(with_architecture("arm64")));
        let image = Image { digest: "sha256:01".into(), bytes: 1, at: 1, layers: Vec::new() };
        brain.index_mut().images.insert("web".into(), [(holder, image)].into());
        let web = ServiceSpec { image: "web".into(), image_digest: Some("sha256:01".into()), ..ServiceSpec::default() };
        assert_eq!(unmet_architecture(&brain.env, &shop, &with_architecture("arm64"), &web), None);
        let unmet = unmet_architecture(&brain.env, &shop, &with_architecture("amd64"), &web);
        assert_eq!(unmet.unwrap(), "node.platform.arch == arm64 (from the image)");
    }
}

//! Parses the names of apps, services and tasks.

use rialto_protocol::api::{App, AppEvent};

use crate::exit::{Exit, Failure};

/// `APP`, `APP.SERVICE` or `APP.SERVICE.SLOT`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Name<'a> {
    pub whole: &'a str,
    pub app: &'a str,
    pub service: Option<&'a str>,
    pub slot: Option<&'a str>,
}

impl<'a> Name<'a> {
    pub fn of(whole: &'a str) -> Self {
        let mut parts = whole.splitn(3, '.');
        let app = parts.next().unwrap_or_default();
        Self { whole, app, service: parts.next(), slot: parts.next() }
    }

    /// Fails if the name selects a service that the app does not have.
    pub fn check(&self, app: &App) -> Result<(), Failure> {
        match self.service {
            Some(service) if !app.spec.services.contains_key(service) => {
                let known: Vec<&str> = app.spec.services.keys().map(String::as_str).collect();
                let failure = Failure::new(Exit::NotFound, format!("{} has no service {service}", app.app));
                Err(failure.hint(format!("its services are {}", known.join(", "))))
            }
            _ => Ok(()),
        }
    }

    /// Returns whether the name selects this service or one of its tasks.
    pub fn means(&self, service: &str) -> bool {
        self.service.is_none_or(|name| name == service)
    }

    /// Returns the service of a task name. Other names are unchanged.
    pub fn without_slot(self) -> Self {
        let end = self.slot.map_or(self.whole.len(), |slot| self.whole.len() - slot.len() - 1);
        Self { whole: &self.whole[..end], slot: None, ..self }
    }

    /// Returns whether `other` names the same object or a part of it.
    pub fn includes(&self, other: &str) -> bool {
        other.strip_prefix(self.whole).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
    }

    /// Returns whether the event's subject is the named object or a part of it.
    pub fn concerns(&self, event: &AppEvent) -> bool {
        self.service.is_none() || self.includes(&event.subject)
    }
}

/// Drops each name that is repeated, or that another one includes.
pub fn distinct(names: &[String]) -> Vec<&str> {
    let mut kept: Vec<&str> = Vec::new();
    for name in names {
        if !kept.iter().any(|known| Name::of(known).includes(name)) {
            kept.retain(|known| !Name::of(name).includes(known));
            kept.push(name);
        }
    }
    kept
}

/// Lists services that the API names `APP/SERVICE` as commands take them, `APP.SERVICE`.
pub fn services(services: &[String]) -> String {
    services.join(", ").replace('/', ".")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_split_into_parts() {
        let parts = |whole| {
            let name = Name::of(whole);
            (name.app, name.service, name.slot)
        };
        assert_eq!(parts("shop"), ("shop", None, None));
        assert_eq!(parts("shop.web"), ("shop", Some("web"), None));
        assert_eq!(parts("shop.web.m1"), ("shop", Some("web"), Some("m1")));
        for (whole, service) in [("shop", "shop"), ("shop.web", "shop.web"), ("shop.web.03:00:00.5", "shop.web")] {
            assert_eq!(Name::of(whole).without_slot(), Name::of(service), "{whole}");
        }
    }

    #[test]
    fn overlapping_names_count_once() {
        let names = ["a.web.1", "a.webhook", "a.web", "b", "b.db", "a.webhook"].map(String::from);
        assert_eq!(distinct(&names), ["a.webhook", "a.web", "b"]);
    }

    #[test]
    fn an_event_matches_its_subject_and_the_subjects_parents() {
        let concerns = |name: &str, subject: &str| {
            let text = |text: &str| text.to_string();
            let (id, at, machine) = (text("1"), text(""), text("m1"));
            let (what, subject, text) = (text("placed"), text(subject), text(""));
            Name::of(name).concerns(&AppEvent { id, at, machine, what, subject, text, next: None })
        };
        assert!(concerns("shop", "shop") && concerns("shop", "shop.web.1") && concerns("shop.web", "shop.web.1"));
        assert!(concerns("shop.web", "shop.web") && concerns("shop.web.1", "shop.web.1"));
        assert!(!concerns("shop.web", "shop.webhook.1") && !concerns("shop.web.1", "shop.web.10"));
        assert!(!concerns("shop.web", "shop"));
    }
}

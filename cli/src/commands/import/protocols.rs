//! Decides the protocol of each service.

use std::collections::BTreeMap;

/// The protocols that Consul's config entries name, and those that follow from them.
#[derive(Default)]
pub(super) struct Protocols {
    /// By service.
    pub(super) declared: BTreeMap<String, String>,
    pub(super) default: Option<String>,
    assumed: BTreeMap<String, String>,
}

impl Protocols {
    /// Returns the protocol of `service`, unless it is TCP for want of another.
    pub(super) fn get(&self, service: &str) -> Option<String> {
        let named = self.declared.get(service).or(self.default.as_ref());
        named.or(self.assumed.get(service)).map(|protocol| protocol.to_ascii_lowercase())
    }

    pub(super) fn is_assumed(&self, service: &str) -> bool {
        self.assumed.contains_key(service)
    }

    /// Gives `protocol` to a service that has none, and returns whether it did.
    pub(super) fn assume(&mut self, service: &str, protocol: &str) -> bool {
        self.get(service).is_none()
            && self.assumed.insert(service.to_owned(), protocol.to_owned()).is_none()
    }

    /// Gives both services of each link the same protocol, as Consul requires.
    pub(super) fn spread(&mut self, links: &[(&String, &String)]) {
        // A protocol crosses at least one more link in each round.
        let mut has_changed = true;
        while has_changed {
            has_changed = false;
            for (a, b) in links {
                has_changed |= self.pass_on(a, b);
                has_changed |= self.pass_on(b, a);
            }
        }
    }

    /// Gives the protocol of `from` to `to`, unless that is TCP, and returns whether it did.
    fn pass_on(&mut self, from: &str, to: &str) -> bool {
        self.get(from).is_some_and(|protocol| protocol != "tcp" && self.assume(to, &protocol))
    }
}

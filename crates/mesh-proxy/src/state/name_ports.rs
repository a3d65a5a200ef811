//! The ports that local callers dial on the names of services. State kind: *ephemeral*.
//!
//! A name has the ports of its instances, and those change with a deployment. A port that this
//! process has served keeps working, and status asks for it to be declared.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use mesh_core::api::Condition;
use mesh_core::name::ServiceName;
use mesh_sys::sync::Unpoisoned;
use tokio::time::Instant;

/// Maximum number of ports that are remembered for one service.
const PORTS_MAX: usize = 32;

/// How long after the last connection a port that no instance has is reported.
const UNDECLARED_SHOWN: Duration = Duration::from_secs(24 * 3600);

/// How long after the last refusal a port is reported.
const REFUSED_SHOWN: Duration = Duration::from_secs(60);

/// Fewer refusals in a row are a test by hand.
const REFUSALS_MIN: u32 = 3;

#[derive(Debug, Default)]
pub(crate) struct NamePorts(Mutex<BTreeMap<ServiceName, BTreeMap<u16, PortUse>>>);

#[derive(Clone, Copy, Debug)]
enum PortUse {
    /// It was served, at this time. `lost_at` is when the name was first seen without it.
    Served {
        at: Instant,
        lost_at: Option<Instant>,
    },
    Refused {
        at: Instant,
        count: u32,
    },
}

impl NamePorts {
    /// Records a connection to `port`, which stands for the main port of the instances of `service`.
    pub(crate) fn record_served(&self, service: &ServiceName, port: u16) {
        self.update(service, port, |before, at| match before {
            Some(PortUse::Served { lost_at, .. }) => PortUse::Served { at, lost_at },
            _ => PortUse::Served { at, lost_at: None },
        });
    }

    /// Returns whether `port`, which the name of `service` lacks, is still served. Otherwise records
    /// a refusal.
    pub(crate) fn admit_missing(&self, service: &ServiceName, port: u16) -> bool {
        let now = self.update(service, port, |before, at| match before {
            Some(PortUse::Served { lost_at, .. }) => {
                PortUse::Served { at, lost_at: lost_at.or(Some(at)) }
            }
            Some(PortUse::Refused { at: last, count }) if at - last < REFUSED_SHOWN => {
                PortUse::Refused { at, count: count.saturating_add(1) }
            }
            _ => PortUse::Refused { at, count: 1 },
        });
        matches!(now, PortUse::Served { .. })
    }

    /// Returns the ports of `service` that have been served.
    pub(crate) fn served(&self, service: &ServiceName) -> Vec<u16> {
        let all = self.lock();
        let ports = all.get(service).into_iter().flatten();
        ports
            .filter(|(_, one)| matches!(one, PortUse::Served { .. }))
            .map(|(port, _)| *port)
            .collect()
    }

    /// Describes the ports that callers use and names lack. `current` returns the ports of a name, or
    /// `None` while its service has no instance, which is another problem.
    pub(crate) fn conditions(
        &self, current: impl Fn(&ServiceName) -> Option<Vec<u16>>,
    ) -> Vec<Condition> {
        let (mut found, now) = (Vec::new(), Instant::now());
        for (service, ports) in self.lock().iter_mut() {
            let Some(current) = current(service) else { continue };
            for (port, usage) in ports {
                let fix = || {
                    let http = match *port {
                        80 => format!("set protocol = \"http\" if {service} speaks HTTP, or "),
                        _ => String::new(),
                    };
                    format!(
                        "{http}add {port} to `ports` in [service.{service}], or give its callers \
                         another port"
                    )
                };
                match usage {
                    PortUse::Served { lost_at, .. } if current.contains(port) => *lost_at = None,
                    PortUse::Served { at, lost_at } => {
                        if *at >= *lost_at.get_or_insert(now) && now - *at < UNDECLARED_SHOWN {
                            let message = format!(
                                "callers dial {service} at port {port}, which no instance has any more; it works only until this agent is reloaded"
                            );
                            found.push(Condition::warning(
                                "port_undeclared",
                                Some(service.clone()),
                                message,
                                fix(),
                            ));
                        }
                    }
                    PortUse::Refused { at, count } => {
                        if *count >= REFUSALS_MIN
                            && now - *at < REFUSED_SHOWN
                            && !current.contains(port)
                        {
                            let message = format!(
                                "callers dial {service} at port {port} and are refused, because its name has only the ports {current:?}"
                            );
                            found.push(Condition::outage(
                                "port_refused",
                                Some(service.clone()),
                                message,
                                fix(),
                            ));
                        }
                    }
                }
            }
        }
        found
    }

    fn update(
        &self, service: &ServiceName, port: u16,
        next: impl FnOnce(Option<PortUse>, Instant) -> PortUse,
    ) -> PortUse {
        let (mut all, now) = (self.lock(), Instant::now());
        if let Some(known) = all.get_mut(service).and_then(|ports| ports.get_mut(&port)) {
            *known = next(Some(*known), now);
            return *known;
        }
        let (ports, new) = (all.entry(service.clone()).or_default(), next(None, now));
        if ports.len() >= PORTS_MAX {
            ports.retain(
                |_, one| matches!(one, PortUse::Served { at, .. } if now - *at < UNDECLARED_SHOWN),
            );
        }
        if ports.len() < PORTS_MAX {
            ports.insert(port, new);
        }
        new
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<ServiceName, BTreeMap<u16, PortUse>>> {
        self.0.lock().unpoisoned()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn lost_port_works_and_is_reported_only_while_callers_use_it() {
        let (ports, orders) = (NamePorts::default(), "orders".parse().unwrap());
        let kinds = |current: &[u16]| {
            Vec::from_iter(
                ports.conditions(|_| Some(current.to_vec())).into_iter().map(|one| one.kind),
            )
        };
        ports.record_served(&orders, 8081);
        advance(Duration::from_secs(1)).await;
        assert_eq!(kinds(&[8082]), [""; 0], "nobody has dialed it since");
        assert!(ports.admit_missing(&orders, 8081));
        assert_eq!(
            (kinds(&[8082]), kinds(&[8081, 8082])),
            (vec!["port_undeclared".to_owned()], vec![])
        );

        for scanned in 1..1000 {
            assert!(!ports.admit_missing(&orders, scanned));
        }
        assert_eq!((ports.served(&orders), kinds(&[8081])), (vec![8081], vec![]));
        (0..REFUSALS_MIN).for_each(|_| assert!(!ports.admit_missing(&orders, 9080)));
        assert_eq!(kinds(&[8081]), ["port_refused"]);
        advance(REFUSED_SHOWN).await;
        assert_eq!(kinds(&[8081]), [""; 0]);
    }
}

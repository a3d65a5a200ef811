//! Joins the calls that hosts have made to the connections that other hosts have admitted.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use super::{GapKind, passing_ports, some_of};
use crate::adoption::{AdoptedInstance, AdoptionReport, FleetAdoption, Owner, Seen};
use crate::name::{NodeName, ServiceName};

/// DNS, Kerberos, the port mapper, LDAP, SMB, DNS over TLS, NFS, iSCSI, the global catalog and NTS.
/// The agent starts only after names, users and the time are known.
const BOOT_PORTS: [u16; 13] = [53, 88, 111, 389, 445, 464, 636, 853, 2049, 3260, 3268, 3269, 4460];

/// A port with more outside clients than this is public.
const EXCEPTIONS_MAX: usize = 16;

/// A host that redirects a service keeps its exception for this long after a direct connection.
const EXCEPTION_KEPT_MS: u64 = 8 * 86_400_000;

/// What may become one instance.
pub(super) struct Program<'a> {
    pub(super) node: &'a NodeName,
    pub(super) instance: AdoptedInstance,
    /// What it would be called.
    pub(super) label: String,
    /// Its service, if it has one already.
    pub(super) service: Option<&'a ServiceName>,
    /// Whether one of its host's own files declares it.
    pub(super) is_declared: bool,
    /// The addresses at which other hosts have called it.
    pub(super) dialed: BTreeSet<SocketAddr>,
}

/// The programs of a fleet, and the calls between them.
#[derive(Default)]
pub(super) struct CallGraph<'a> {
    pub(super) programs: Vec<Program<'a>>,
    /// By the positions of the caller and the callee.
    pub(super) calls: BTreeMap<(usize, usize), Seen>,
    pub(super) gaps: BTreeMap<(GapKind, String), BTreeSet<NodeName>>,
    /// The program whose identity each owner has.
    callers: BTreeMap<(&'a NodeName, &'a Owner), usize>,
    /// The programs that are adopted already.
    adopted: BTreeMap<&'a NodeName, Vec<usize>>,
    /// The ports that were open for one transfer.
    passing: BTreeSet<SocketAddr>,
    /// The observing host that has each address.
    hosts: BTreeMap<IpAddr, &'a NodeName>,
    /// By the address that was dialed, the hosts that have admitted calls there.
    holders: BTreeMap<SocketAddr, Vec<&'a AdoptionReport>>,
}

/// A call as its own host has seen it.
#[derive(Clone, Copy)]
struct Call<'a> {
    node: &'a NodeName,
    report: &'a AdoptionReport,
    owner: &'a Owner,
    server: SocketAddr,
    seen: Seen,
}

/// The connections that have reached one listener.
#[derive(Default)]
struct Arrivals<'a> {
    calls: Vec<Call<'a>>,
    /// The clients that no redirect would move to the mesh.
    direct: BTreeSet<IpAddr>,
}

type CallsByServer<'a> = BTreeMap<SocketAddr, Vec<Call<'a>>>;

impl<'a> CallGraph<'a> {
    pub(super) fn new(
        fleet: &'a FleetAdoption, reports: &'a BTreeMap<NodeName, AdoptionReport>,
    ) -> Self {
        let (mut graph, mut calls) = (Self::default(), CallsByServer::new());
        graph.add_hosts(fleet, reports);
        for (node, report) in reports {
            for (owner, servers) in &report.observations.calls {
                graph.note_passing_ports(servers, reports);
                for (server, seen) in servers.iter().filter(|_| *owner != Owner::Reserved) {
                    let call = Call { node, report, owner, server: *server, seen: *seen };
                    calls.entry(*server).or_default().push(call);
                }
            }
            for server in report.observations.admitted.keys() {
                graph.holders.entry(*server).or_default().push(report);
            }
        }
        calls.retain(|server, _| !graph.passing.contains(server));
        // Listeners come first, so that a program which also calls is one service.
        let (mut answered, mut edges) = (BTreeSet::new(), Vec::new());
        for (node, report) in reports {
            for (listener, arrivals) in graph.arrivals(node, report, &calls, &mut answered) {
                let callee = graph.add_callee(node, report, listener, &arrivals);
                edges.extend(callee.map(|callee| (callee, arrivals.calls)));
            }
        }
        for (callee, calls) in edges {
            for call in calls.into_iter().filter(|call| *call.owner != Owner::Blocked) {
                let caller = graph.add_caller(call);
                call.seen.add_to(&mut graph.calls, (caller, callee));
                graph.programs[callee].dialed.insert(call.server);
            }
        }
        graph.note_other_calls(&calls, &answered);
        graph.note_unseen_failovers(reports);
        reports.iter().for_each(|(node, report)| graph.note_uncalled_ports(node, report));
        graph
    }

    /// Adds the programs that are adopted, and notes what hosts have not observed.
    fn add_hosts(
        &mut self, fleet: &'a FleetAdoption, reports: &BTreeMap<NodeName, AdoptionReport>,
    ) {
        for (node, host) in &fleet.hosts {
            let instances = &host.adoption.confirmed_plan().instances;
            for (service, instance) in instances {
                let label = label_of(instance, service);
                let position = self.add_program(node, instance.clone(), label);
                self.programs[position].service = Some(service);
                self.adopted.entry(node).or_default().push(position);
            }
            let Some(report) = reports.get(node) else {
                let kind = match instances.is_empty() {
                    true => GapKind::NotObserved,
                    false => GapKind::AdoptedHostMissing,
                };
                self.note(kind, node, host.error.clone().unwrap_or("it has not opted in".into()));
                continue;
            };
            self.hosts.extend(report.addresses.iter().map(|ip| (*ip, node)));
            let overflow = report.observations.has_overflowed.then(|| "too many peers".to_owned());
            for cause in report.error.iter().cloned().chain(overflow) {
                self.note(GapKind::NotObserved, node, cause);
            }
            for job in &report.unseen_jobs {
                self.note(GapKind::UnseenJob, node, job.clone());
            }
            for port in &report.udp_ports {
                self.note(GapKind::Udp, node, format!("port {port}"));
            }
        }
    }

    /// Leaves out the passing ports among the `calls` of one program, unless they are adopted.
    fn note_passing_ports(
        &mut self, calls: &BTreeMap<SocketAddr, Seen>, reports: &BTreeMap<NodeName, AdoptionReport>,
    ) {
        for found in passing_ports::find(calls, |ip| reports.get(*self.hosts.get(&ip)?)) {
            let (ip, node) = (found.control.ip(), self.hosts[&found.control.ip()]);
            let is_new =
                |at: &SocketAddr| self.find_adopted(node, |it| it.listens_at(*at)).is_none();
            let all = found.ports.iter().map(|port| SocketAddr::new(ip, *port));
            self.passing.extend(Vec::from_iter(all.filter(is_new)));
            let subject = format!(
                "changing ports beside port {}, as of passive FTP, whose calls stay in plaintext",
                found.control.port()
            );
            self.note(GapKind::OtherPort, node, subject);
        }
    }

    /// Returns the arrivals of a host by port, and by address where programs share a port.
    fn arrivals(
        &mut self, node: &NodeName, report: &AdoptionReport, calls: &CallsByServer<'a>,
        answered: &mut BTreeSet<(SocketAddr, &'a NodeName)>,
    ) -> BTreeMap<(u16, Option<IpAddr>), Arrivals<'a>> {
        let mut all = BTreeMap::<_, Arrivals<'_>>::new();
        let (admitted, none) = (&report.observations.admitted, BTreeMap::new());
        // Calls through the mesh also reach addresses that nobody has dialed directly.
        let mut servers = BTreeSet::from_iter(admitted.keys().copied());
        for position in self.adopted.get(node).into_iter().flatten() {
            let instance = &self.programs[*position].instance;
            let own = report.addresses.iter().filter_map(|ip| Some((*ip, instance.port?).into()));
            servers.extend(own.filter(|server| instance.listens_at(*server)));
        }
        for server in &(&servers - &self.passing) {
            let clients = admitted.get(server).unwrap_or(&none);
            let owners = BTreeSet::from_iter(listeners(report, server.port()).map(|found| found.1));
            let adopted = self.find_adopted(node, |instance| instance.listens_at(*server));
            let service = adopted.and_then(|position| self.programs[position].service);
            let address = match adopted {
                Some(position) => self.programs[position].instance.address,
                None => (owners.len() > 1 || depends_on_address(report, *server, calls))
                    .then(|| server.ip()),
            };
            let arrivals = all.entry((server.port(), address)).or_default();
            let (mut direct, mut forwarding) = (BTreeSet::from_iter(clients.keys()), Vec::new());
            for call in calls.get(server).into_iter().flatten().filter(|call| call.node != node) {
                let sources = call.report.addresses.iter().filter(|ip| clients.contains_key(ip));
                // A host that redirects the service no longer meets the firewall.
                let has_rule =
                    service.is_some_and(|to| call.report.progress.callees.contains_key(to));
                if sources.clone().next().is_none() && !has_rule {
                    continue;
                }
                answered.insert((*server, call.node));
                if *call.owner == Owner::Forwarded {
                    self.note(GapKind::Container, call.node, format!("calls to {server}"));
                    forwarding.extend(sources);
                    continue;
                }
                // No redirect moves a socket that is bound to an interface.
                let is_recent = |ip: &&IpAddr| {
                    has_rule && call.seen.last.since(clients[*ip].last) < EXCEPTION_KEPT_MS
                };
                sources.filter(|ip| !is_recent(ip)).for_each(|ip| _ = direct.remove(ip));
                arrivals.calls.push(*call);
            }
            arrivals.direct.extend(direct.into_iter().chain(forwarding));
        }
        all
    }

    /// Returns the program at a port, or notes why it is not adopted.
    fn add_callee(
        &mut self, node: &'a NodeName, report: &'a AdoptionReport,
        (port, address): (u16, Option<IpAddr>), arrivals: &Arrivals<'_>,
    ) -> Option<usize> {
        let mut instance = AdoptedInstance { port: Some(port), address, ..Default::default() };
        let is_same =
            |other: &AdoptedInstance| (other.port, other.address) == (Some(port), address);
        if let Some(position) = self.find_adopted(node, is_same) {
            self.review_exceptions(position, port, arrivals);
            return Some(position);
        }
        let is_there = |ip: IpAddr| ip.is_unspecified() || address.is_none_or(|own| own == ip);
        let listener = listeners(report, port).filter(|(ip, _)| is_there(*ip));
        let owner = listener.min_by_key(|(ip, _)| ip.is_unspecified()).map(|(_, owner)| owner);
        let Some(owner) = owner.or_else(|| self.find_active_holder(arrivals)) else {
            self.note(GapKind::OtherPort, node, format!("port {port}, where nothing listens now"));
            return None;
        };
        let mut label = owner_label(owner);
        let client = |ip: &IpAddr| match self.hosts.get(ip) {
            Some(host) => format!("{ip} (an unknown program of {host})"),
            None => ip.to_string(),
        };
        let clients = some_of(arrivals.direct.iter().map(client));
        let what = format!("{label} on port {port}");
        let is_mounted = arrivals.calls.iter().any(|call| *call.owner == Owner::Kernel);
        let gap = match owner {
            Owner::Reserved => return None,
            Owner::Forwarded => Some((GapKind::OtherPort, format!("{what}, which is published"))),
            Owner::Service(_) => Some((GapKind::OtherPort, format!("{what}, in the mesh already"))),
            _ if is_mounted || BOOT_PORTS.contains(&port) => Some((GapKind::NeededAtBoot, what)),
            _ if let Some(caller) = find_early_caller(arrivals) => {
                Some((GapKind::NeededAtBoot, format!("{what}, for {caller}")))
            }
            _ if let Some(cause) = report.obstacles.get(&port) => {
                Some((GapKind::OtherPort, format!("{what}, because {cause}")))
            }
            _ if let Some(cause) = find_filter(report, owner, arrivals) => {
                Some((GapKind::OtherPort, format!("{what}, because {cause}")))
            }
            _ if arrivals.direct.is_empty() => None,
            _ => Some((GapKind::OutsideClient, format!("{what}, from {clients}"))),
        };
        if let Some((kind, subject)) = gap {
            self.note(kind, node, subject);
            if kind != GapKind::OutsideClient || arrivals.calls.is_empty() {
                return None;
            }
        }
        instance.public = arrivals.direct.len() > EXCEPTIONS_MAX;
        if !instance.public {
            instance.except_from = arrivals.direct.iter().map(|ip| (*ip).into()).collect();
        }
        // Each port is a service, because a firewall may open each to other clients.
        let mut adopted =
            self.adopted.get(node).into_iter().flatten().map(|at| &self.programs[*at]);
        if self.callers.contains_key(&(node, owner))
            || adopted.any(|other| other.label == label && other.instance.port.is_some())
        {
            label = format!("{label}-{port}");
        }
        let position = self.add_program(node, instance, label);
        self.callers.entry((node, owner)).or_insert(position);
        Some(position)
    }

    /// Returns the listener on the present holder of a floating address at which a standby has
    /// taken calls. Cluster managers stop the program on the standby.
    fn find_active_holder(&self, arrivals: &Arrivals<'_>) -> Option<&'a Owner> {
        arrivals.calls.iter().find_map(|Call { server, .. }| {
            let mut holders = self.holders.get(server)?.iter();
            let active = holders.find(|report| report.addresses.contains(&server.ip()))?;
            let mut all = listeners(active, server.port());
            Some(all.find(|(ip, _)| ip.is_unspecified() || *ip == server.ip())?.1)
        })
    }

    /// A port without callers, such as a standby's, is not adopted and so not closed.
    fn note_uncalled_ports(&mut self, node: &NodeName, report: &AdoptionReport) {
        let called = BTreeSet::from_iter(report.observations.admitted.keys().map(SocketAddr::port));
        for (address, owner) in &report.listeners {
            let port = address.port();
            if matches!(owner, Owner::Unit(_) | Owner::Cron(..) | Owner::User(_))
                && !called.contains(&port)
                && self.find_adopted(node, |instance| instance.port == Some(port)).is_none()
            {
                let label = owner_label(owner);
                let subject = format!("{label} on port {port}, which no host has reached");
                self.note(GapKind::OtherPort, node, subject);
            }
        }
    }

    /// A standby gets no instance and no rules before it has taken calls.
    fn note_unseen_failovers(&mut self, reports: &BTreeMap<NodeName, AdoptionReport>) {
        let mut unseen = Vec::new();
        for Program { node, dialed, .. } in &self.programs {
            let is_unseen = |server: &&SocketAddr| {
                reports.get(*node).is_some_and(|at| at.secondary_addresses.contains(&server.ip()))
                    && self.holders.get(server).is_none_or(|holders| holders.len() == 1)
            };
            unseen.extend(dialed.iter().filter(is_unseen).map(|server| (*node, server.ip())));
        }
        for (node, ip) in unseen {
            self.note(GapKind::UnseenJob, node, format!("a failover of {ip}, if it floats"));
        }
    }

    /// A client that a closed port has refused must not become an exception. One whose host has
    /// joined needs none.
    fn review_exceptions(&mut self, adopted: usize, port: u16, arrivals: &Arrivals<'_>) {
        let joined = Vec::from_iter(arrivals.calls.iter().flat_map(|call| &call.report.addresses));
        let Program { node, instance, label, .. } = &mut self.programs[adopted];
        instance.except_from.retain(|net| {
            let is_covered = |ip: &&IpAddr| net.contains(**ip) && !arrivals.direct.contains(ip);
            !(net.is_one_address() && joined.iter().any(is_covered))
        });
        let clients = match instance.public {
            true => "any address".to_owned(),
            false => some_of(instance.except_from.iter()),
        };
        if !clients.is_empty() {
            let (node, subject) = (*node, format!("{label} on port {port}, from {clients}"));
            self.note(GapKind::OutsideClient, node, subject);
        }
    }

    fn add_caller(&mut self, Call { node, owner, .. }: Call<'a>) -> usize {
        let (unit, user) = match owner.clone() {
            Owner::Unit(unit) => (Some(unit), None),
            Owner::Cron(unit, user) => (Some(unit), Some(user)),
            Owner::User(user) => (None, Some(user)),
            Owner::Kernel => (None, Some("root".to_owned())),
            Owner::Service(_) | Owner::Reserved | Owner::Forwarded | Owner::Blocked => (None, None),
        };
        let is_same = |other: &AdoptedInstance| {
            (unit.is_some() || user.is_some()) && other.unit == unit && other.user == user
        };
        // An operator can put a slice in place of a template's instances.
        let is_within = |other: &AdoptedInstance| {
            let units = other.unit.as_ref().zip(unit.as_ref());
            other.user == user && units.is_some_and(|(slice, unit)| slice.holds(unit.as_str()))
        };
        if let Some(found) = self.find_adopted(node, is_same).or(self.find_adopted(node, is_within))
        {
            return found;
        }
        let known = self.callers.get(&(node, owner)).copied();
        let position =
            known.unwrap_or_else(|| self.add_program(node, Default::default(), owner_label(owner)));
        self.callers.insert((node, owner), position);
        let program = &mut self.programs[position];
        (program.instance.unit, program.instance.user) = (unit, user);
        if let Owner::Service(service) = owner {
            (program.service, program.is_declared) = (Some(service), true);
        }
        position
    }

    fn note_other_calls(
        &mut self, calls: &CallsByServer<'_>, answered: &BTreeSet<(SocketAddr, &NodeName)>,
    ) {
        let mut others = BTreeMap::<_, (BTreeSet<_>, BTreeSet<_>)>::new();
        for (server, calls) in calls {
            let kind = match self.hosts.contains_key(&server.ip()) {
                true => GapKind::Unanswered,
                false => GapKind::OutsideServer,
            };
            for call in calls.iter().filter(|call| !answered.contains(&(*server, call.node))) {
                let (servers, nodes) = others.entry((kind, owner_label(call.owner))).or_default();
                servers.insert(server);
                nodes.insert(call.node.clone());
            }
        }
        for ((kind, label), (servers, nodes)) in others {
            self.gaps.insert((kind, format!("{label} to {}", some_of(servers.iter()))), nodes);
        }
    }

    fn find_adopted(
        &self, node: &NodeName, is_wanted: impl Fn(&AdoptedInstance) -> bool,
    ) -> Option<usize> {
        let mut all = self.adopted.get(node)?.iter().copied();
        all.find(|position| is_wanted(&self.programs[*position].instance))
    }

    fn add_program(
        &mut self, node: &'a NodeName, instance: AdoptedInstance, label: String,
    ) -> usize {
        let (service, is_declared, dialed) = (None, false, BTreeSet::new());
        self.programs.push(Program { node, instance, label, service, is_declared, dialed });
        self.programs.len() - 1
    }

    fn note(&mut self, kind: GapKind, node: &NodeName, subject: String) {
        self.gaps.entry((kind, subject)).or_default().insert(node.clone());
    }
}

/// Returns whether a client that reaches the port of `server` at one address of its host was
/// or would be refused at another. The mesh would carry both calls, unless each address is an
/// instance.
fn depends_on_address(
    report: &AdoptionReport, server: SocketAddr, calls: &CallsByServer<'_>,
) -> bool {
    let own = || report.addresses.iter().map(|ip| SocketAddr::new(*ip, server.port()));
    let is_admitted = |call: &Call<'_>, at: SocketAddr| {
        let clients = report.observations.admitted.get(&at);
        clients.is_some_and(|all| call.report.addresses.iter().any(|ip| all.contains_key(ip)))
    };
    report.ports_by_address.contains(&server.port())
        || own().any(|at| {
            let mut refused =
                calls.get(&at).into_iter().flatten().filter(|call| !is_admitted(call, at));
            refused.any(|call| own().any(|other| is_admitted(call, other)))
        })
}

/// Returns a caller that can run while its host's agent cannot.
fn find_early_caller(arrivals: &Arrivals<'_>) -> Option<String> {
    arrivals.calls.iter().find_map(|Call { node, report, owner, .. }| {
        let is_early = matches!(owner, Owner::Unit(unit) if report.early_units.contains(unit));
        is_early.then(|| format!("{} on {node}", owner_label(owner)))
    })
}

/// Returns a filter at either end that a redirect would skip, or that would stop it.
fn find_filter(report: &AdoptionReport, owner: &Owner, arrivals: &Arrivals<'_>) -> Option<String> {
    let check = |call: &Call<'_>| {
        if *call.owner == Owner::Blocked {
            let node = call.node;
            return Some(format!("the firewall of {node} blocks some calls, or did within a day"));
        }
        // Nothing tells which of the host's programs use the address that is admitted.
        let refused = report.observations.refused.get(&call.server);
        let is_refused = |ip: &&IpAddr| refused.is_some_and(|all| all.contains_key(ip));
        if let Some(ip) = call.report.addresses.iter().find(is_refused) {
            return Some(format!("its firewall admits {}, but not from {ip}", call.node));
        }
        let of_caller = check_sandbox(call.report, call.owner, &[call.server.ip()].into());
        let of_caller = of_caller.map(|cause| format!("{cause} on {}", call.node));
        of_caller.or_else(|| check_sandbox(report, owner, &call.report.addresses))
    };
    arrivals.calls.iter().find_map(check)
}

/// Returns why the unit of `owner` cannot talk to a `peer` through the mesh.
fn check_sandbox(
    report: &AdoptionReport, owner: &Owner, peer: &BTreeSet<IpAddr>,
) -> Option<String> {
    let (Owner::Unit(unit) | Owner::Cron(unit, _)) = owner else { return None };
    let (filter, label) = (report.sandboxes.get(unit)?, owner_label(owner));
    if peer.iter().all(|address| filter.denies(*address)) {
        return Some(format!("IPAddressDeny= of {label} blocks some calls"));
    }
    filter.denies([127, 0, 0, 1].into()).then(|| format!("{label} needs IPAddressAllow=localhost"))
}

fn listeners(report: &AdoptionReport, port: u16) -> impl Iterator<Item = (IpAddr, &Owner)> {
    let all = report.listeners.iter().filter(move |(address, _)| address.port() == port);
    all.map(|(address, owner)| (address.ip(), owner))
}

/// Returns the label that a new replica of an adopted `instance` has.
fn label_of(instance: &AdoptedInstance, service: &ServiceName) -> String {
    match (&instance.unit, &instance.user) {
        (Some(unit), None) => owner_label(&Owner::Unit(unit.clone())),
        _ => service.to_string(),
    }
}

/// Returns a valid name that leaves room for a port and a node.
fn owner_label(owner: &Owner) -> String {
    const CHARS_MAX: usize = 40;
    let text = match owner {
        Owner::Unit(unit) => {
            let name = unit.as_str().rsplit('/').next().unwrap_or_default();
            name.trim_end_matches(".service").to_owned()
        }
        Owner::Cron(_, user) => format!("cron-{user}"),
        Owner::User(user) => format!("user-{user}"),
        Owner::Service(service) => service.to_string(),
        Owner::Forwarded => "container".to_owned(),
        Owner::Blocked => "blocked".to_owned(),
        Owner::Reserved | Owner::Kernel => "kernel".to_owned(),
    };
    let words = text.split(|letter: char| !letter.is_ascii_alphanumeric());
    let mut label = Vec::from_iter(words.filter(|word| !word.is_empty())).join("-");
    label.truncate(CHARS_MAX);
    label.trim_end_matches('-').to_ascii_lowercase()
}

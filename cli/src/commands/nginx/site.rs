//! Translates server blocks into sites, and declares the services that they lead to.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use mesh_core::name::ServiceName;
use serde_json::{Value, json};

use super::config::Directive;
use super::forwarding::{FILES, Forwarder, body_keys, unique_name};
use super::hosts::{self, Hosts, has_tls};
use super::limits::Limits;
use super::locations::{self, Location};
use super::notes::{Gap, Notes};
use super::patterns::Paths;
use super::route::{Route, table};
use super::scope::{Scope, named, review};
use super::{passwords, rewrites};

/// What the sites of one import share.
struct Import<'a> {
    gateway: &'a ServiceName,
    http: &'a [Directive],
    sites: BTreeSet<String>,
    services: BTreeMap<String, String>,
    limits: Limits,
    notes: Notes,
}

/// Returns the policy for the server blocks in `config`, if there are any.
pub(super) fn translate(config: &[Directive], gateway: &ServiceName) -> (Option<String>, Notes) {
    let http = named(config, &["http"]).pop().map_or(config, |http| &http.block);
    let (sites, services, mut notes) = <(_, _, Notes)>::default();
    for other in named(config, &["stream", "mail"]) {
        notes.differs(other, "it is left out: see TCP sites");
    }
    let mut import = Import { gateway, http, sites, services, limits: Limits::default(), notes };
    let mut servers = named(http, &["server"]);
    // A name belongs to one site, and one with TLS also redirects from HTTP.
    servers.sort_by_key(|server| !has_tls(server));
    let assigned = hosts::assign(&servers, &mut import.notes).into_iter().zip(servers);
    let mut policy =
        String::from_iter(assigned.filter_map(|(hosts, server)| import.site(server, hosts)));
    for (address, service) in &import.services {
        let keys = json!({ "protocol": "http", "trusted_proxies": [gateway] });
        policy.extend([&table(&format!("service.{service}"), &keys), "\n"]);
        policy.extend([&table(&format!("[allow.{service}]"), &json!({ "from": [gateway] })), "\n"]);
        let upstream = named(http, &["upstream"]).into_iter().find(|one| one.arg(0) == address);
        let (servers, others): (Vec<_>, Vec<_>) =
            upstream.iter().flat_map(|one| &one.block).partition(|one| one.name == "server");
        for other in
            others.into_iter().chain(servers.iter().copied().filter(|one| one.args.len() > 1))
        {
            import.notes.differs(other, "set balancing, weights and checks for the service");
        }
        let at = Vec::from_iter(servers.iter().map(|server| server.arg(0))).join(", ");
        let at = if address == FILES && at.is_empty() {
            "nginx's port"
        } else if at.is_empty() {
            address
        } else {
            &at
        };
        import.notes.step(&format!("register the service {service}, which is at {at}"));
    }
    policy += &import.limits.print();
    ((!policy.is_empty()).then(|| policy.trim_end().to_owned()), import.notes)
}

impl Import<'_> {
    fn site(&mut self, server: &Directive, hosts: Hosts) -> Option<String> {
        let scope = Scope::default().inside(self.http).inside(&server.block);
        let mut keys = body_keys(&scope);
        let name = unique_name(hosts.names.first()?, |name| self.sites.contains(name));
        self.sites.insert(name.clone());
        keys["hosts"] = hosts.names.into();
        keys["default"] = hosts.is_default.then_some(true).into();
        let mut gaps = review(self.http, &mut self.notes);
        gaps.extend(review(&server.block, &mut self.notes));
        gaps.extend(self.set_tls(&mut keys, &name, server, &scope).err());
        gaps.extend(self.set_clients(&mut keys, server));
        keys["gateway"] = json!(self.gateway);
        keys["compress"] = scope.has("gzip", "on").then_some(true).into();

        let mut all = locations::collect(server, &scope, &mut gaps, &mut self.notes);
        let secret = format!("{name}-users");
        let passwords = passwords::translate(&mut all, &secret, &mut self.notes);
        passwords.file.iter().for_each(|file| self.set_secret(&secret, &[file]));
        keys["basic_auth"] = passwords.settings;
        let mut forwarder = Forwarder {
            site: &name,
            has_tls: has_tls(server),
            services: &mut self.services,
            limits: &mut self.limits,
            client_headers: BTreeMap::new(),
            site_keys: body_keys(&scope),
            notes: &mut self.notes,
        };
        let everything = Route::new(server, json!({ "path_prefix": "/" }));
        let (mut routes, has_ended) = own_routes(&everything, &scope, &mut gaps, &mut forwarder);
        if !has_ended {
            routes.extend(location_routes(&mut all, passwords.routes, &mut forwarder));
        }
        for name in forwarder.client_headers.keys() {
            let why = format!("an `if` tests {name}, which the gateway replaces first");
            let is_tested = routes.iter().any(|route| route.tests_header(name));
            gaps.extend(is_tested.then(|| Gap::new(server, &why)));
        }
        if routes.iter().any(|route| route.keys["to"].is_string()) {
            gaps.extend(hosts.gaps);
        }
        keys["client_headers"] = json!(forwarder.client_headers);
        routes.extend(routes.is_empty().then(|| everything.responding(404)));
        let trace = Route::new(server, json!({ "methods": ["TRACE"] })).responding(405);
        let trace = Route { comment: "nginx refuses TRACE".to_owned(), ..trace };
        routes.splice(0..0, everything.guard(gaps, &mut self.notes).into_iter().chain([trace]));
        let routes = String::from_iter(routes.iter().map(|route| route.print(&name)));
        Some(format!("{}{routes}\n", table(&format!("site.{name}"), &keys)))
    }

    fn set_tls(
        &mut self, keys: &mut Value, name: &str, server: &Directive, scope: &Scope<'_>,
    ) -> Result<(), Gap> {
        keys["tls"] = false.into();
        if !has_tls(server) {
            return Ok(());
        }
        let secret = format!("{name}-tls");
        let files = ["ssl_certificate", "ssl_certificate_key"];
        self.set_secret(
            &secret,
            &files.map(|name| scope.get(name).map_or("FILE", |file| file.arg(0))),
        );
        keys["tls"] = json!({ "secret": secret });
        let versions = scope.get("ssl_protocols");
        if let Some(versions) = versions.filter(|one| !one.args.contains(&"TLSv1.2".to_owned())) {
            self.notes.differs(versions, "the gateway accepts TLS 1.2 and 1.3");
        }
        let Some(verify) = scope.get("ssl_verify_client").filter(|verify| verify.arg(0) != "off")
        else {
            return Ok(());
        };
        let read = |file: &Directive| {
            let text = std::fs::read_to_string(file.arg(0));
            text.map_err(|error| Gap::new(file, &error.to_string()))
        };
        let ca = scope.get("ssl_client_certificate").filter(|_| verify.arg(0) == "on");
        let ca =
            read(ca.ok_or_else(|| Gap::new(verify, "write client_certificates for the site"))?)?;
        let crl = scope.get("ssl_crl").map(read).transpose()?;
        keys["client_certificates"] = json!({ "ca": ca, "crl": crl });
        Ok(())
    }

    /// Translates the address that nginx listens on. A private one may be all that hides the site.
    fn set_clients(&mut self, keys: &mut Value, server: &Directive) -> Option<Gap> {
        let listens = named(&server.block, &["listen"]);
        let ip = |listen: &&Directive| {
            let text = listen.arg(0).replace("localhost", "127.0.0.1");
            let ip = text.parse::<SocketAddr>().map(|address| address.ip());
            ip.or(text.trim_matches(['[', ']']).parse::<IpAddr>()).ok()
        };
        let is_local = |listen: &&Directive| {
            ip(listen).is_some_and(|ip| ip.is_loopback()) || listen.arg(0).starts_with("unix:")
        };
        if !listens.is_empty() && listens.iter().all(is_local) {
            keys["allow_clients"] = json!(["127.0.0.0/8", "::1"]);
        }
        for listen in listens.iter().filter(|listen| !is_local(listen)) {
            let usual =
                ["80", "443", "[::]:80", "[::]:443", "*:80", "*:443", "0.0.0.0:80", "0.0.0.0:443"];
            if !usual.contains(&listen.arg(0))
                || listen.args.iter().any(|arg| arg == "proxy_protocol")
            {
                let how = "the site is open on all of the gateway's listeners: if only some \
                           clients reach this address or port, set allow_clients";
                self.notes.differs(listen, how);
            }
        }
        let is_private = |listen: &&Directive| match ip(listen) {
            Some(IpAddr::V4(ip)) => ip.is_private() || ip.octets()[0] == 100,
            Some(IpAddr::V6(ip)) => ip.is_unique_local(),
            None => false,
        };
        let is_hidden = listens.iter().all(|listen| is_local(listen) || is_private(listen));
        let why = "the gateway may have public addresses too: set allow_clients if that matters";
        listens.iter().find(|listen| is_hidden && is_private(listen)).map(|one| Gap::new(one, why))
    }

    fn set_secret(&mut self, secret: &str, files: &[&str]) {
        let flags = String::from_iter(
            files.iter().map(|file| format!(" --file '{}'", file.replace('\'', r"'\''"))),
        );
        let gateway = self.gateway;
        self.notes
            .step(&format!("run: mesh service secret set {secret} --service {gateway}{flags}"));
    }
}

/// Returns the routes for what a server does before it looks for a location, and whether they take
/// all requests.
fn own_routes(
    everything: &Route, scope: &Scope<'_>, gaps: &mut Vec<Gap>, forwarder: &mut Forwarder<'_>,
) -> (Vec<Route>, bool) {
    let (mut routes, paths) = (Vec::new(), Paths::Prefix("/".to_owned()));
    for directive in scope.own(&rewrites::NAMES) {
        let translated = rewrites::translate(directive, everything, &paths, forwarder);
        let Some(route) = translated.transpose() else { continue };
        let route = route.and_then(|mut route| {
            forwarder.add_headers(&mut route, &scope.inside(&directive.block));
            match route.keys["rewrite"].is_null() {
                true => route.checked(directive),
                false => Err(Gap::new(directive, "no route is chosen after a rewrite")),
            }
        });
        routes.extend(route.map_err(|gap| gaps.push(gap)));
        if directive.name == "return" {
            return (routes, true);
        }
    }
    (routes, false)
}

/// `after_exact` are further routes that follow those of exact paths.
fn location_routes(
    all: &mut [Location<'_>], mut after_exact: Vec<Route>, forwarder: &mut Forwarder<'_>,
) -> Vec<Route> {
    let gaps = Vec::from_iter(all.iter_mut().map(|one| std::mem::take(&mut one.gaps)));
    let redirects = all.iter().filter_map(|one| {
        let mut route = one.slash_redirect(all, false)?;
        forwarder.add_headers(&mut route, &one.scope);
        Some(route)
    });
    after_exact.splice(0..0, redirects);
    after_exact.dedup_by(|one, other| one.keys["match"] == other.keys["match"]);
    let mut routes = Vec::new();
    for (location, mut gaps) in all.iter().zip(gaps) {
        if !matches!(location.paths, Paths::Exact(_)) {
            routes.append(&mut after_exact);
        }
        let (base, mut own) = (location.base(all), Vec::new());
        gaps.extend(location.add_routes(&base, forwarder, &mut own).err());
        routes.extend(base.guard(gaps, forwarder.notes).into_iter().chain(own));
    }
    routes.append(&mut after_exact);
    routes
}

//! The sample mesh: its hosts, services, upstreams and policy.

use super::gateway;

/// One host of the sample.
#[derive(Clone, Copy, Debug)]
pub(super) struct SampleHost {
    /// The node's name.
    pub(super) node: &'static str,
    /// The last octet of its address.
    pub(super) number: u8,
    /// The applications it runs.
    pub(super) apps: &'static [SampleApp],
}

/// One instance of the sample.
#[derive(Clone, Copy, Debug)]
pub(super) struct SampleApp {
    /// The instance name.
    pub(super) instance: &'static str,
    /// Its service.
    pub(super) service: &'static str,
    /// The `version` value in its metadata.
    pub(super) version: &'static str,
    /// The port it listens on.
    pub(super) port: u16,
    /// The services it calls, each with the port of its upstream listener.
    pub(super) upstreams: &'static [(&'static str, u16)],
    /// The keys of its health check, in TOML.
    pub(super) check: &'static str,
}

/// The files that one policy version adds or replaces.
#[derive(Clone, Debug)]
pub(super) struct PolicyChange {
    /// The version's message.
    pub(super) message: &'static str,
    /// The name and text of each file.
    pub(super) files: Vec<(&'static str, String)>,
}

/// The upstream port through which `web` calls `orders`.
pub(super) const WEB_TO_ORDERS: u16 = 9001;
/// The upstream port through which `batch` calls `orders`.
pub(super) const BATCH_TO_ORDERS: u16 = 9002;
/// The upstream port through which `orders` calls `payments`.
const ORDERS_TO_PAYMENTS: u16 = 9003;

/// Every host: web calls orders (v1 and v2), which call payments; batch may not call orders.
pub(super) const HOSTS: [SampleHost; 4] = [
    SampleHost {
        node: "web-host",
        number: 11,
        apps: &[
            app("web-1", "web", "1", 8080, &[("orders", WEB_TO_ORDERS)]),
            app("batch-1", "batch", "1", 8090, &[("orders", BATCH_TO_ORDERS)]),
        ],
    },
    SampleHost {
        node: "orders-host-1",
        number: 12,
        apps: &[app("orders-1", "orders", "1", 8080, &[("payments", ORDERS_TO_PAYMENTS)])],
    },
    SampleHost {
        node: "orders-host-2",
        number: 13,
        apps: &[app("orders-2", "orders", "2", 8080, &[("payments", ORDERS_TO_PAYMENTS)])],
    },
    SampleHost {
        node: "payments-host",
        number: 14,
        apps: &[app("payments-1", "payments", "1", 8080, &[])],
    },
];

const fn app(
    instance: &'static str, service: &'static str, version: &'static str, port: u16,
    upstreams: &'static [(&'static str, u16)],
) -> SampleApp {
    let check = "http = \"/health\"\ninterval = \"1s\"\ntimeout = \"500ms\"\nrise = 1";
    SampleApp { instance, service, version, port, upstreams, check }
}

/// Returns the sample's only policy version.
pub(super) fn history() -> Vec<PolicyChange> {
    let files = POLICY.map(|(name, text)| (name, text.to_owned())).to_vec();
    vec![PolicyChange { message: "mesh dev", files }]
}

/// The policy files, by name.
const POLICY: [(&str, &str); 4] = [
    ("gateway.toml", gateway::POLICY),
    (
        "web.toml",
        r#"[service.web]
protocol        = "http"
trusted_proxies = ["gateway"]

[[allow.web]]
name = "gateway"
from = ["gateway"]
"#,
    ),
    (
        "orders.toml",
        r#"# Who calls orders, and where the calls go.
[service.orders]
protocol = "http"
timeout  = "2s"

[service.orders.subset.v1]
meta = { version = "1" }

[service.orders.subset.v2]
meta = { version = "2" }

# A canary: this header goes to v2, and one request in ten of the rest.
[[service.orders.route]]
match = { header = { "x-canary" = "1" } }
to    = [{ subset = "v2" }]

[[service.orders.route]]
to = [{ subset = "v1", weight = 90 }, { subset = "v2", weight = 10 }]

[[allow.orders]]
name = "shop"
from = ["web"]
http = [{ methods = ["GET"], path_prefix = "/" }]

[[deny.orders]]
name = "no-batch"
from = ["batch"]
"#,
    ),
    (
        "payments.toml",
        r#"[service.payments]
protocol = "http"

[[allow.payments]]
name = "orders-pay"
from = ["orders"]
"#,
    ),
];

/// Returns the services.d file for `host`, whose address is `ip`. Processes of `user` that connect
/// by service name are identified as web.
pub(super) fn host_file(host: &SampleHost, ip: std::net::IpAddr, user: u32) -> String {
    let mut text = String::new();
    for app in host.apps {
        let upstreams: Vec<String> = app
            .upstreams
            .iter()
            .map(|(service, port)| {
                format!("{{ service = \"{service}\", listen = \"{ip}:{port}\" }}")
            })
            .collect();
        text.push_str(&format!(
            "[instance.{}]\nservice = \"{}\"\naddress = \"{ip}\"\nport = {}\nmeta = {{ version = \"{}\" }}\nupstreams = [{}]\n",
            app.instance,
            app.service,
            app.port,
            app.version,
            upstreams.join(", ")
        ));
        if app.service == "web" {
            text.push_str(&format!("user = \"{user}\"\n"));
        }
        text.push_str(&format!("\n[[instance.{}.check]]\n{}\n\n", app.instance, app.check));
    }
    text
}

/// Returns the services that `host` may run.
pub(super) fn services(host: &SampleHost) -> Vec<String> {
    host.apps.iter().map(|app| app.service.to_owned()).collect()
}

#[cfg(test)]
mod tests {
    use mesh_core::hostfile;
    use mesh_core::policy::text;

    use super::*;

    #[test]
    fn the_sample_parses() {
        let files: Vec<_> =
            POLICY.iter().map(|(name, policy)| text::parse(name, policy).unwrap()).collect();
        assert_eq!(text::check(&files), vec![]);
        for host in &HOSTS {
            let file = host_file(host, "127.33.0.11".parse().unwrap(), 1000);
            assert_eq!(hostfile::parse("host.toml", &file).unwrap().len(), host.apps.len());
        }
    }
}

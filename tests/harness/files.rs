//! The service files and policy that many tests share.

/// Two instances of `orders` on the ports 8081 and 8082, of which the first has a health check, and
/// `cache` on the port of Redis.
pub const SHOP_BACKENDS: &str = r#"
[instance.orders-1]
service = "orders"
port = 8081
meta = { version = "1" }
[[instance.orders-1.check]]
http = "/health"
interval = "500ms"
[instance.orders-2]
service = "orders"
port = 8082
meta = { version = "2" }
[instance.cache-1]
service = "cache"
port = 6379
[[instance.cache-1.check]]
tcp = true
interval = "500ms"
"#;

/// Policy that lets `web` call `orders` over HTTP.
pub const WEB_CALLS_ORDERS: &str =
    "[service.orders]\nprotocol = \"http\"\n\n[[allow.orders]]\nfrom = [\"web\"]\n";

/// Declares the instance `SERVICE-1` for each service and its port.
pub fn instances(services: &[(&str, u16)]) -> String {
    let declare = |(service, port): &(&str, u16)| {
        format!("[instance.{service}-1]\nservice = \"{service}\"\nport = {port}\n")
    };
    services.iter().map(declare).collect()
}

/// Declares the instance `SERVICE-1` on `port`, which reaches each upstream on a loopback port.
pub fn caller(service: &str, port: u16, upstreams: &[(&str, u16)]) -> String {
    let declare = |(service, port): &(&str, u16)| {
        format!("    {{ service = \"{service}\", listen = \"127.0.0.1:{port}\" }},\n")
    };
    let upstreams: String = upstreams.iter().map(declare).collect();
    format!("{}upstreams = [\n{upstreams}]\n", instances(&[(service, port)]))
}

/// Policy that lets all `callers` call all `services`.
pub fn allow(callers: &[&str], services: &[&str]) -> String {
    services.iter().map(|service| format!("[[allow.{service}]]\nfrom = {callers:?}\n")).collect()
}

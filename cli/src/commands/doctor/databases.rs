//! Warns about servers that see remote callers as local ones, which many of them trust, and about
//! intercepted services that are not transparent.

use mesh_agent::config::Config as AgentConfig;
use mesh_core::intercept;
use serde::Deserialize;

use super::args::Topic;
use super::checks::{Finding, Verdict};
use crate::agent_socket::{AgentRequest, query_agent};
use crate::interception::transparency;

/// The name of each database, its default port, words in the names of its units, and what it grants
/// to loopback by default.
const DATABASES: [(&str, u16, &[&str], &str); 9] = [
    (
        "PostgreSQL",
        5432,
        &["postgres", "patroni"],
        "lines for 127.0.0.1 in pg_hba.conf apply to them",
    ),
    ("MySQL", 3306, &["mysql", "mariadb"], "accounts at localhost admit them"),
    ("Redis", 6379, &["redis", "valkey"], "protected mode admits them"),
    ("MongoDB", 27017, &["mongo"], "the localhost exception applies to them"),
    ("RabbitMQ", 5672, &["rabbitmq"], "they can log in as guest"),
    ("ClickHouse", 8123, &["clickhouse"], "users that are limited to loopback admit them"),
    ("a mail server", 25, &["postfix", "exim"], "it relays their mail, as for mynetworks"),
    ("a syslog server", 514, &["syslog"], "it records 127.0.0.1 as the sender of their messages"),
    ("Sentinel", 26379, &["sentinel"], "protected mode admits them"),
];

/// One entry in the response to `AgentRequest::LoopbackCallers`.
#[derive(Debug, Deserialize)]
struct LocalInstance {
    instance: String,
    service: String,
    port: u16,
    unit: Option<String>,
}

/// Returns a warning for each such database on this host. Other checks report an agent that does not
/// respond.
pub(super) async fn check(config: &AgentConfig) -> Vec<Finding> {
    let Some(socket) = config.socket.as_deref() else { return Vec::new() };
    let found: Vec<LocalInstance> =
        query_agent(socket, &AgentRequest::LoopbackCallers).await.unwrap_or_default();
    let settings = std::fs::read_to_string(config.services_dir.with_file_name("intercept.toml"));
    let settings = settings.ok().and_then(|text| intercept::parse("intercept.toml", &text).ok());
    let intercepts =
        settings.is_some_and(|settings| !settings.users.is_empty() || !settings.units.is_empty());
    let risk = transparency::risk(socket).await.filter(|_| intercepts).map(|found| Finding {
        topic: Topic::Agent,
        check: "transparent",
        verdict: Verdict::Warn,
        found,
        fix: Some(transparency::FIX.to_owned()),
    });
    found.iter().filter_map(warning).chain(risk).collect()
}

fn warning(LocalInstance { instance, service, port, unit }: &LocalInstance) -> Option<Finding> {
    let unit = unit.as_deref().filter(|unit| !unit.contains("exporter")).unwrap_or_default();
    let (name, _, _, risk) = DATABASES.iter().find(|(_, default, words, _)| {
        default == port || words.iter().any(|word| unit.contains(word))
    })?;
    Some(Finding {
        topic: Topic::Agent,
        check: "databases",
        verdict: Verdict::Warn,
        found: format!(
            "{instance} looks like {name}, and sees callers from other hosts as 127.0.0.1, so {risk}"
        ),
        fix: Some(format!(
            "let it listen on this host's address too, set plaintext = \"strict\" for {instance}, \
             and set transparent = true or preserve_source_address = true in [service.{service}]"
        )),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn databases_are_recognized_by_port_or_unit() {
        let cases = [
            (5432, None, Some("PostgreSQL")),
            (7000, Some("mariadb.service"), Some("MySQL")),
            (9121, Some("prometheus-redis-exporter.service"), None),
            (8080, Some("web.service"), None),
        ];
        for (port, unit, want) in cases {
            let (instance, service, unit) =
                ("a".to_owned(), "a".to_owned(), unit.map(str::to_owned));
            let found =
                warning(&LocalInstance { instance, service, port, unit }).map(|one| one.found);
            assert_eq!(found.as_deref().and_then(|text| text.split([' ', ',']).nth(3)), want);
        }
    }
}

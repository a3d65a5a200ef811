//! Parses the `access_log` setting in agent.toml, which is either a keyword or one table per sink.

use std::path::PathBuf;

use mesh_core::filter::Filter;
use mesh_net::otlp::Collector;
use mesh_net::settings::{Key, Kind, NamedTable, Reader, is_host_port, within};

use super::format::LineFormat;
use super::limits::{JOURNAL_RATE, NAME_BYTES_MAX, RATE_MAX, SINKS_MAX};

/// The configuration of one access log sink.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SinkConfig {
    /// The name used in metrics and log messages.
    pub name: String,
    /// The destination.
    pub to: SinkTarget,
    /// The filter. `None` matches every request.
    pub when: Option<Filter>,
    /// The line format. `None` uses the destination's default.
    pub format: Option<LineFormat>,
    /// The maximum number of lines per second.
    pub rate: Option<u32>,
}

/// The destination of a sink.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SinkTarget {
    /// The agent's own log.
    Log,
    /// journald, with structured fields.
    Journal,
    /// A file.
    File(PathBuf),
    /// The local syslog daemon.
    Syslog,
    /// Another Unix socket that accepts syslog messages.
    Local(PathBuf),
    /// A remote syslog server at `host:port`, over UDP.
    Udp(String),
    /// A remote syslog server at `host:port`, over TCP.
    Tcp(String),
    /// The configured OTLP collector.
    Otlp(Collector),
}

/// The keys of a sink's table.
pub const KEYS: [Key; 4] = [
    Key::new("to", Kind::Text, "\"journal\"", "Destination of the log lines"),
    Key::new(
        "when",
        Kind::Text,
        "\"status >= 500 or took > 250ms\"",
        "Filter that selects the requests to log",
    ),
    Key::new("format", Kind::Text, "\"json\"", "Line format: json or a template"),
    Key::new("rate", Kind::Number, "1000", "Maximum lines per second"),
];

impl SinkConfig {
    /// Returns the default sink, which writes failed and denied requests to the agent's own log.
    pub fn usual() -> Self {
        let (name, filter) = ("log".to_owned(), Some(Filter::failed()));
        Self { name, to: SinkTarget::Log, when: filter, format: None, rate: Some(JOURNAL_RATE) }
    }

    /// Returns the sinks for the keyword form of the setting.
    fn from_keyword(word: &str) -> Option<Vec<Self>> {
        match word {
            "off" => Some(Vec::new()),
            "failed" => Some(vec![Self::usual()]),
            "all" => Some(vec![Self { when: None, rate: None, ..Self::usual() }]),
            _ => None,
        }
    }
}

impl SinkTarget {
    /// Parses any destination except `otlp`.
    fn parse(text: &str) -> Option<Self> {
        let path = |path: &str| path.starts_with('/').then(|| PathBuf::from(path));
        let host = |host: &str| is_host_port(host).then(|| host.to_owned());
        match text {
            "log" => Some(Self::Log),
            "journal" => Some(Self::Journal),
            "syslog" => Some(Self::Syslog),
            _ => match text.split_once(':') {
                None => path(text).map(Self::File),
                Some(("unix", rest)) => path(rest).map(Self::Local),
                Some(("udp", rest)) => host(rest.strip_prefix("//")?).map(Self::Udp),
                Some(("tcp", rest)) => host(rest.strip_prefix("//")?).map(Self::Tcp),
                Some(_) => path(text).map(Self::File),
            },
        }
    }

    /// Returns whether the lines end up in journald, whose own rate limit would also drop the
    /// agent's log messages.
    fn is_journal(&self) -> bool {
        match self {
            Self::Log | Self::Journal => true,
            Self::File(_)
            | Self::Syslog
            | Self::Local(_)
            | Self::Udp(_)
            | Self::Tcp(_)
            | Self::Otlp(_) => false,
        }
    }
}

/// Reads the configured sinks. `collector` is the destination of `otlp` sinks.
pub fn read(reader: &mut Reader<'_>, collector: Option<&Collector>) -> Option<Vec<SinkConfig>> {
    let tables = reader.tables("access_log");
    if tables.is_empty() {
        let expected = "\"off\", \"failed\", \"all\" or tables [access_log.NAME], such as";
        return match reader.text("access_log") {
            None => Some(vec![SinkConfig::usual()]),
            Some(_) => reader.value("access_log", expected, SinkConfig::from_keyword),
        };
    }
    if let Some(excess) = tables.get(SINKS_MAX) {
        let message =
            format!("access_log has {} tables, expected {SINKS_MAX} at most", tables.len());
        return reader.refuse_in(excess, None, message);
    }
    // Parse every table, so that all errors are reported together.
    let sinks: Vec<_> = tables.iter().map(|table| read_sink(reader, table, collector)).collect();
    sinks.into_iter().collect()
}

fn read_sink(
    reader: &mut Reader<'_>, table: &NamedTable, collector: Option<&Collector>,
) -> Option<SinkConfig> {
    let name = table.name();
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_".contains(c);
    if name.is_empty() || name.len() > NAME_BYTES_MAX || !name.chars().all(is_plain) {
        let message =
            format!("the name is {name:?}, expected up to {NAME_BYTES_MAX} of a-z, 0-9, - and _");
        return reader.refuse_in(table, None, message);
    }
    let Some(to) = table.text("to") else {
        let message = format!(
            "access_log.{name} has no `to`, expected a destination such as to = \"journal\""
        );
        return reader.refuse_in(table, None, message);
    };
    let found = match (to, collector) {
        ("otlp", Some(collector)) => Some(SinkTarget::Otlp(collector.clone())),
        ("otlp", None) => {
            let message =
                "to is \"otlp\" and there is no collector, expected otlp.url in the settings";
            return reader.refuse_in(table, Some("to"), message.to_owned());
        }
        _ => SinkTarget::parse(to),
    };
    let Some(to) = found else {
        let message = format!(
            "to is {to:?}, expected \"log\", \"journal\", \"syslog\", \"otlp\", the absolute path of a file, \
             \"unix:/SOCKET\", \"udp://HOST:PORT\" or \"tcp://HOST:PORT\""
        );
        return reader.refuse_in(table, Some("to"), message);
    };
    let filter = match table.text("when").map(str::parse::<Filter>).transpose() {
        Ok(filter) => filter,
        Err(error) => return reader.refuse_in(table, Some("when"), format!("when: {error}")),
    };
    let format = match table.text("format").map(str::parse::<LineFormat>).transpose() {
        Ok(Some(_)) if to == SinkTarget::Log => {
            let message = "format cannot be set for \"log\"; use log_format, which applies to the agent's whole log";
            return reader.refuse_in(table, Some("format"), message.to_owned());
        }
        Ok(format) => format,
        Err(error) => return reader.refuse_in(table, Some("format"), format!("format: {error}")),
    };
    let rate = match table.text("rate") {
        None => to.is_journal().then_some(JOURNAL_RATE),
        Some(text) => match within(text, 1..=RATE_MAX as usize) {
            Some(rate) => u32::try_from(rate).ok(),
            None => {
                let message = format!("rate is {text}, expected a number from 1 to {RATE_MAX}");
                return reader.refuse_in(table, Some("rate"), message);
            }
        },
    };
    Some(SinkConfig { name: name.to_owned(), to, when: filter, format, rate })
}

//! Writes a usage report as a file. Pure.

use std::collections::{BTreeMap, BTreeSet};

use mesh_core::api::{UsageExport, UsageFormat, UsageReport, UsageRow};
use mesh_core::policy::{CalendarUnit, Price};
use mesh_core::time::UnixMillis;
use mesh_core::usage::{Ledger, Period};
use mesh_net::{escape, hash};
use serde_json::{Value, json};

use super::report::ReportError;

/// How long after its end a period's events are final, in milliseconds.
const FINAL_AFTER_MS: u64 = 3_600_000;
const COUNT_COLUMNS: [&str; 6] =
    ["requests", "retries", "connections", "request_bytes", "response_bytes", "duration_ms"];

/// A report, and what else its file depends on.
pub(crate) struct Exporter<'a> {
    pub(crate) report: &'a UsageReport,
    /// For FOCUS, the price of each row.
    pub(crate) prices: &'a [Option<Price>],
    /// The query's filter, which is part of an event's identity.
    pub(crate) filter: &'a BTreeMap<String, String>,
    /// The ledger of the report, unless its query chose the keys.
    pub(crate) ledger: Option<&'a Ledger>,
    pub(crate) trust_domain: &'a str,
    /// This mesh's datacenter, and since when it has had a peer with the same trust domain.
    pub(crate) shared_since: Option<(&'a str, UnixMillis)>,
    pub(crate) now: UnixMillis,
}

impl Exporter<'_> {
    pub(crate) fn export(&self, format: UsageFormat) -> Result<UsageExport, ReportError> {
        let (suffix, content_type, text) = match format {
            UsageFormat::Csv => ("csv", "text/csv", self.csv()),
            UsageFormat::Focus => ("focus.csv", "text/csv", super::focus::export(self)?),
            UsageFormat::CloudEvents => {
                ("json", "application/cloudevents-batch+json", self.events())
            }
        };
        let file_name =
            format!("usage-{}.{suffix}", Period::containing(CalendarUnit::Day, self.report.from));
        Ok(UsageExport {
            file_name,
            content_type: content_type.to_owned(),
            text,
            gaps: self.report.gaps.clone(),
        })
    }

    /// Returns the start and the exclusive end of the time that `row` covers.
    pub(super) fn time_of(&self, row: &UsageRow) -> (UnixMillis, UnixMillis) {
        let UsageReport { from, to, .. } = *self.report;
        row.period.map_or((from, to), |period| (period.start().max(from), period.end().min(to)))
    }

    fn csv(&self) -> String {
        let by = self.report.by.iter().map(String::as_str);
        let names = ["start", "end", "service", "meter"].into_iter().chain(by.clone());
        let mut text = csv_line(names.chain(COUNT_COLUMNS).chain(["cost", "currency"]));
        for row in &self.report.rows {
            let (start, end) = self.time_of(row);
            let mut cells = vec![
                start.to_string(),
                end.to_string(),
                row.service.to_string(),
                row.meter.to_string(),
            ];
            cells.extend(by.clone().map(|key| row.key.get(key).cloned().unwrap_or_default()));
            let counts = [
                row.requests,
                row.retries,
                row.connections,
                row.request_bytes,
                row.response_bytes,
                row.duration_ms,
            ];
            cells.extend(counts.map(|count| count.to_string()));
            cells.extend([&row.cost, &row.currency].map(|cell| cell.clone().unwrap_or_default()));
            text.push_str(&csv_line(cells));
        }
        text
    }

    fn events(&self) -> String {
        let mut own_keys = BTreeMap::new();
        let events = self.report.rows.iter().map(|row| {
            let keys = own_keys
                .entry((row.period, &row.service, &row.meter))
                .or_insert_with(|| self.own_keys(row));
            let mut own = row.clone();
            own.key.retain(|key, _| keys.as_ref().is_none_or(|keys| keys.contains(key)));
            let mut event = self.event(&own);
            if own.key != row.key || self.datacenter(row).is_some() {
                event["formerid"] = self.event_id(row, None).into();
            }
            event.to_string()
        });
        escape::json(&format!("[{}]", Vec::from_iter(events).join(","))) + "\n"
    }

    /// Returns the keys that the meter of `row` had in its time. A row has those of all meters.
    fn own_keys(&self, row: &UsageRow) -> Option<BTreeSet<String>> {
        let ((start, end), unit) = (self.time_of(row), row.period?.unit());
        let accounts = self.ledger?.totals.accounts().keys().filter(|account| {
            (&account.service, &account.name) == (&row.service, &row.meter)
                && account.is_meter()
                && (account.period.unit() == unit || unit == CalendarUnit::Month)
                && (start..end).contains(&account.period.start())
        });
        Some(accounts.flat_map(|account| &account.key).map(ToString::to_string).collect())
    }

    fn is_final(&self, row: &UsageRow) -> bool {
        self.now >= self.time_of(row).1.plus(FINAL_AFTER_MS)
    }

    /// Returns what tells the event of `row` from that of a peer, which would otherwise have its ID.
    fn datacenter(&self, row: &UsageRow) -> Option<&str> {
        self.shared_since.filter(|(_, since)| *since < self.time_of(row).1).map(|(name, _)| name)
    }

    /// Receivers drop an event whose ID they know. A final event's ID therefore depends only on
    /// what it is about, and a total that can still grow has another type.
    fn event_id(&self, row: &UsageRow, datacenter: Option<&str>) -> String {
        let ((start, end), provisional) = (self.time_of(row), (!self.is_final(row)).then_some(row));
        let about = json!([
            start,
            end,
            row.service,
            row.meter,
            row.key,
            self.filter,
            row.currency,
            provisional
        ]);
        let about = format!("{about}{}", datacenter.unwrap_or_default());
        hex::encode(&hash::sha256(about.as_bytes())[..16])
    }

    fn event(&self, row: &UsageRow) -> Value {
        let (start, is_final) = (self.time_of(row).0, self.is_final(row));
        let values = self.report.by.iter().filter_map(|key| row.key.get(key).map(String::as_str));
        let subject = Vec::from_iter(values).join("/");
        json!({
            "specversion": "1.0",
            "id": self.event_id(row, self.datacenter(row)),
            "source": format!("//{}/meter/{}/{}", self.trust_domain, row.service, row.meter),
            "type": if is_final { "mesh.usage" } else { "mesh.usage.provisional" },
            "subject": if subject.is_empty() { row.service.as_str() } else { subject.as_str() },
            "time": start.to_string(),
            "datacontenttype": "application/json",
            "data": row,
        })
    }
}

pub(super) fn csv_line(cells: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    Vec::from_iter(cells.into_iter().map(|cell| csv_cell(cell.as_ref()))).join(",") + "\r\n"
}

/// Quotes a cell as in RFC 4180. An apostrophe goes before anything that could start a formula,
/// also after a semicolon, at which spreadsheets in some locales split a line.
fn csv_cell(text: &str) -> String {
    let defuse = |part: &str| {
        let start = part.trim_start_matches(|letter: char| letter.is_whitespace() || letter == '"');
        let is_formula = start.starts_with(['=', '+', '-', '@', '\'', '＝', '＋', '－', '＠']);
        if is_formula { format!("'{part}") } else { part.to_owned() }
    };
    let text = Vec::from_iter(escape::one_line(text).split(';').map(defuse)).join(";");
    if text.contains([',', ';', '"']) { format!("\"{}\"", text.replace('"', "\"\"")) } else { text }
}

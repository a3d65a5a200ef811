//! Parses and prints `[scale.NAME]`.

use crate::name::ServiceName;
use crate::policy::{
    CheckContext, Origin, PolicyObject, PolicyTable, ScalePolicy, ScaleTarget, TableScope,
};
use crate::tomltext::{Keys, Table, TomlReader, Value, format_duration, inline};

const SCALE: Keys = Keys { known: &["min", "max", "target", "shrink_after"], reserved: &[] };
const TARGET: Keys = Keys { known: &["in_flight", "rate", "cpu"], reserved: &[] };

const DEFAULT_TARGET: ScaleTarget =
    ScaleTarget { in_flight: Some(10), rate: None, cpu_percent: None };
const SHRINK_AFTER_MS: u64 = 300_000;
const CPU_PERCENT_MAX: u32 = 100_000;

pub(super) fn read(
    reader: &mut TomlReader<'_>, table_name: &str, table: &Table<'_, '_>, name: Option<ServiceName>,
) -> Option<PolicyObject> {
    reader.keys(table, &SCALE);
    let limit = ScalePolicy::INSTANCES_MAX;
    let min = table.get("min").and_then(|v| reader.integer("min", v, 0..=limit)).unwrap_or(1);
    let target = table.get("target").and_then(|v| target(reader, v)).unwrap_or(DEFAULT_TARGET);
    let shrink_after_ms = table
        .get("shrink_after")
        .and_then(|v| reader.duration("shrink_after", v, 1_000..=86_400_000))
        .unwrap_or(SHRINK_AFTER_MS);
    let value = reader.required(table_name, table, "max", "10")?;
    let max = reader.integer("max", value, 1..=limit)?;
    if min > max {
        reader.error(value.span(), format!("max is {max}, expected at least min, which is {min}"));
    }
    let origin = reader.origin(&table.span);
    Some(ScalePolicy { service: name?, min, max, target, shrink_after_ms, origin }.into())
}

fn target(reader: &mut TomlReader<'_>, value: &Value<'_>) -> Option<ScaleTarget> {
    let expected = "such as { in_flight = 10 }, { rate = \"200/s\" } or { cpu = \"70%\" }";
    let table = reader.table("target", value, expected)?;
    reader.keys(&table, &TARGET);
    if table.entries.is_empty() {
        reader.error(value.span(), format!("target is empty, expected {expected}"));
    }
    Some(ScaleTarget {
        in_flight: table
            .get("in_flight")
            .and_then(|v| reader.integer("in_flight", v, 1..=1_000_000)),
        rate: table.get("rate").and_then(|v| reader.parsed("rate", v, "a rate such as \"200/s\"")),
        cpu_percent: table.get("cpu").and_then(|v| cpu_percent(reader, v)),
    })
}

fn cpu_percent(reader: &mut TomlReader<'_>, value: &Value<'_>) -> Option<u32> {
    let expected = "a whole percentage of one core, such as \"70%\" or \"250%\"";
    let digits = reader.string("cpu", value, expected)?.strip_suffix('%');
    let percent = digits.and_then(|digits| digits.parse::<u32>().ok());
    let percent = percent.filter(|percent| (1..=CPU_PERCENT_MAX).contains(percent));
    percent.or_else(|| reader.mismatch("cpu", value, expected))
}

impl PolicyTable for ScalePolicy {
    fn id(&self) -> String {
        format!("scale.{}", self.service)
    }

    fn scope(&self) -> TableScope<'_> {
        TableScope::Service(&self.service)
    }

    fn origin(&self) -> &Origin {
        &self.origin
    }

    fn summary(&self) -> String {
        format!("{} to {} instances", self.min, self.max)
    }

    fn print(&self, out: &mut String) {
        let Self { service, min, max, target, shrink_after_ms, origin: _ } = self;
        let target = [
            target.in_flight.map(|count| ("in_flight", count.to_string())),
            target.rate.map(|rate| ("rate", format!("\"{rate}\""))),
            target.cpu_percent.map(|percent| ("cpu", format!("\"{percent}%\""))),
        ];
        out.push_str(&format!(
            "[scale.{service}]\nmin = {min}\nmax = {max}\ntarget = {}\nshrink_after = \"{}\"\n",
            inline(target.into_iter().flatten()),
            format_duration(*shrink_after_ms),
        ));
    }

    fn check(&self, policy: &dyn CheckContext) -> Vec<String> {
        let message =
            || format!("{} is for an external service, which has no pools: remove it", self.id());
        policy.is_external(&self.service).then(message).into_iter().collect()
    }
}

#[cfg(test)]
mod tests {
    use crate::policy::text::{parse, print};

    #[test]
    fn table_round_trips() {
        let text =
            "[scale.web]\nmin = 0\nmax = 4\ntarget = { in_flight = 2, rate = '9/m', cpu = '250%' }";
        let objects = parse("a.toml", text).unwrap().objects;
        assert_eq!(parse("a.toml", &print(&objects)).unwrap().objects, objects);
    }

    #[test]
    fn invalid_tables_name_the_cause() {
        let cases = [
            ("min = 3\nmax = 2", "max is 2, expected at least min, which is 3"),
            ("min = 0\nmax = 0", "expected a number from 1"),
            ("min = 1", "has no max"),
            ("max = 2\ntarget = {}", "target is empty"),
            ("max = 2\ntarget = { cpu = 0.7 }", "percentage of one core"),
            ("max = 2\ntarget = { inflight = 1 }", "expected \"in_flight\""),
        ];
        for (keys, want) in cases {
            let errors = parse("a.toml", &format!("[scale.web]\n{keys}")).unwrap_err();
            assert!(errors[0].to_string().contains(want), "{keys}: {}", errors[0]);
        }
    }
}

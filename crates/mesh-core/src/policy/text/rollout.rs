//! Parses, validates and prints `[rollout.NAME]`.

use super::values::percent;
use crate::name::{ServiceName, SubsetName};
use crate::policy::keys::KeyTable;
use crate::policy::{
    CheckContext, Gate, Origin, Percent, PolicyObject, PolicyTable, ProxyOptions, Rollout,
    RolloutOptions, TableScope,
};
use crate::tomltext::{Keys, Table, TomlReader, Value, format_duration, list, string, strings};

pub(super) const ROLLOUT: Keys =
    Keys { known: &["from", "to", "steps", "every", "gates", "approve"], reserved: &[] };
const STEPS_MAX: usize = 100;
const STEPS_DEFAULT: [&str; 5] = ["1", "5", "25", "50", "100"];
const GATE_DEFAULT: &str = "errors < 1%";
const EVERY_MS_DEFAULT: u64 = 300_000;
const PERIOD_MS_MAX: u64 = 7 * 86_400_000;

pub(super) fn read(
    reader: &mut TomlReader<'_>, table_name: &str, table: &Table<'_, '_>,
    service: Option<ServiceName>,
) -> Option<(PolicyObject, ProxyOptions)> {
    reader.keys_and(table, &ROLLOUT, RolloutOptions::names());
    let rollout_keys = Some(RolloutOptions::read(reader, table)).filter(KeyTable::has_keys);
    let names_subsets = table.get("from").or(table.get("to")).is_some();
    let [from, to]: [Option<SubsetName>; 2] =
        [("from", "v1"), ("to", "v2")].map(|(key, example)| match names_subsets {
            true => reader.required_name(table_name, table, key, example),
            false => "release".parse().ok(),
        });
    if let Some(value) = table.get("to").filter(|_| to.is_some() && to == from) {
        reader.mismatch::<()>("to", value, "a subset other than from");
    }
    let every = table.get("every").and_then(|value| period(reader, "every", value));
    let mut gates: Vec<Gate> =
        reader.list_of(table, "gates", GATE_DEFAULT, Gate::COUNT_MAX, |reader, value| {
            reader.parsed("gate", value, "a string such as \"errors < 1%\" or \"p99 < 300ms\"")
        });
    if gates.is_empty() {
        gates.extend(GATE_DEFAULT.parse::<Gate>());
    }
    let steps = match table.get("steps") {
        Some(value) => steps(reader, value)?,
        None => STEPS_DEFAULT.iter().filter_map(|step| step.parse().ok()).collect(),
    };
    let approve = reader.list_of(table, "approve", "100%", STEPS_MAX, |reader, value| {
        let expected = format!("one of the steps {}", percentages(&steps));
        let step = percent(reader, "approve", value, &expected)?;
        if steps.contains(&step) {
            Some(step)
        } else {
            reader.mismatch("approve", value, &expected)
        }
    });
    let rollout = Rollout {
        service: service?,
        from: from?,
        to: to?,
        steps,
        every_ms: every.unwrap_or(EVERY_MS_DEFAULT),
        gates,
        approve,
        origin: reader.origin(&table.span),
    };
    Some((rollout.into(), ProxyOptions { rollout_keys, ..ProxyOptions::DEFAULT }))
}

pub(in crate::policy) fn period(
    reader: &mut TomlReader<'_>, key: &str, value: &Value<'_>,
) -> Option<u64> {
    reader.duration(key, value, 1_000..=PERIOD_MS_MAX)
}

fn steps(reader: &mut TomlReader<'_>, value: &Value<'_>) -> Option<Vec<Percent>> {
    let items = reader.array("steps", value, "a list such as [\"5%\", \"100%\"]", STEPS_MAX)?;
    let mut steps = Vec::new();
    for item in items {
        let previous = steps.last().copied().unwrap_or(Percent::NONE);
        let expected = format!("more than \"{previous}%\", up to \"100%\" and two decimals");
        let step = percent(reader, "step", item, &expected)?;
        if step <= previous || !u32::from(step).is_multiple_of(100) {
            return reader.mismatch("step", item, &expected);
        }
        steps.push(step);
    }
    if steps.last() != Some(&Percent::ALL) {
        let message = "steps do not end with \"100%\"".to_owned();
        let hint = "add it; to stop before it, also add approve = [\"100%\"]".to_owned();
        reader.error_with_hint(value.span(), message, Some(hint));
    }
    Some(steps)
}

impl PolicyTable for Rollout {
    fn id(&self) -> String {
        format!("rollout.{}", self.service)
    }

    fn scope(&self) -> TableScope<'_> {
        TableScope::Service(&self.service)
    }

    fn origin(&self) -> &Origin {
        &self.origin
    }

    fn summary(&self) -> String {
        match self.names_subsets() {
            true => format!("from {} to {}", self.from, self.to),
            false => "started by command".to_owned(),
        }
    }

    fn print(&self, out: &mut String) {
        let Self { service, from, to, steps, every_ms, gates, approve, origin: _ } = self;
        out.push_str(&format!("[rollout.{service}]\n"));
        if self.names_subsets() {
            out.push_str(&format!("from = \"{from}\"\nto = \"{to}\"\n"));
        }
        out.push_str(&format!(
            "steps = {}\nevery = \"{}\"\ngates = {}\n",
            percentages(steps),
            format_duration(*every_ms),
            strings(gates),
        ));
        if !approve.is_empty() {
            out.push_str(&format!("approve = {}\n", percentages(approve)));
        }
    }

    fn check(&self, policy: &dyn CheckContext) -> Vec<String> {
        let Self { service, from, to, .. } = self;
        let mut errors = Vec::new();
        if !self.names_subsets() {
            let text = format!("rollout.{service} needs its service: add [service.{service}]");
            return policy.service(service).map_or(vec![text], |_| errors);
        }
        let metas = [from, to].map(|name| {
            let subset = policy.service(service).and_then(|table| table.subsets.get(name));
            if subset.is_none() {
                errors.push(format!(
                    "rollout.{service} names the subset {name}, which is not declared: add \
                     [service.{service}.subset.{name}]"
                ));
            }
            subset.map(|subset| &subset.meta)
        });
        // Otherwise a rollback could leave traffic on the canary's instances.
        if let [Some(stable), Some(canary)] = metas
            && !stable.iter().any(|(key, value)| canary.get(key).is_some_and(|v| v != value))
        {
            errors.push(format!(
                "an instance could be in both subsets of rollout.{service}: give {from} and {to} \
                 different values for one meta key, such as version"
            ));
        }
        errors
    }
}

fn percentages(steps: &[Percent]) -> String {
    list(steps.iter().map(|step| string(&format!("{step}%"))))
}

//! Parses and prints `[[test.NAME]]`.

use super::PositionedObject;
use super::print::{line, pair};
use super::rule::source;
use super::user::read_claims;
use crate::limits::MATCH_PARTS_MAX;
use crate::name::ServiceName;
use crate::policy::{
    Claims, Method, Origin, PolicyTable, PolicyTest, RuleKind, Source, TableScope, header_name,
};
use crate::tomltext::{Keys, Table, TomlReader, Value, inline, string, strings};

const TEST: Keys = Keys {
    known: &[
        "name", "from", "request", "header", "user", "claims", "client", "expect", "service",
        "subset",
    ],
    reserved: &[],
};
const OUTCOMES: [(&str, RuleKind); 2] = [("allow", RuleKind::Allow), ("deny", RuleKind::Deny)];
/// The maximum number of tests of one service in one file.
const TESTS_MAX: usize = 1024;
const NAME_BYTES_MAX: usize = 200;

/// Parses the tables under `test`.
pub(super) fn read(
    reader: &mut TomlReader<'_>, value: &Value<'_>, objects: &mut Vec<PositionedObject>,
) {
    let expected = "tests, each written [[test.SERVICE]]";
    let Some(services) = reader.table("test", value, expected) else { return };
    for (name, span, value) in services.iter() {
        let table_name = format!("test.{name}");
        let service: Option<ServiceName> = reader.accept(span, name.parse());
        for item in reader.array(&table_name, value, expected, TESTS_MAX).unwrap_or_default() {
            let Some(table) = reader.table(&table_name, item, expected) else { continue };
            let test = read_test(reader, &table_name, &table, service.clone());
            objects.extend(test.map(|test| (table.span.start, test.into())));
        }
    }
}

fn read_test(
    reader: &mut TomlReader<'_>, table_name: &str, table: &Table<'_, '_>,
    service: Option<ServiceName>,
) -> Option<PolicyTest> {
    reader.keys(table, &TEST);
    let name = reader.required(table_name, table, "name", "\"web reads\"").and_then(|value| {
        let expected = format!("one line of 1 to {NAME_BYTES_MAX} bytes");
        reader.string_if("name", value, &expected, |name| {
            (1..=NAME_BYTES_MAX).contains(&name.len()) && !name.contains(char::is_control)
        })
    });
    let from = reader.required(table_name, table, "from", "\"web\"");
    let from = from.and_then(|value| caller(reader, value));
    let expect = reader.required(table_name, table, "expect", "\"allow\"");
    let expect = expect.and_then(|value| reader.choice("expect", value, &OUTCOMES));
    for (key, span, _) in table.iter().filter(|_| table.get("request").is_none()) {
        if matches!(key, "header" | "user" | "claims") {
            reader.error(span, format!("{key} needs a request, such as request = \"GET /\""));
        }
    }
    let mut claims = Claims::new();
    if let Some(value) = table.get("claims") {
        read_claims(reader, "", value, &mut claims);
    }
    Some(PolicyTest {
        request: table.get("request").and_then(|value| request(reader, value)),
        headers: table.get("header").and_then(|value| headers(reader, value)).unwrap_or_default(),
        user: table.get("user").and_then(|v| reader.parsed("user", v, "a name such as \"staff\"")),
        claims,
        client: table.get("client").and_then(|v| reader.parsed("client", v, "an IP address")),
        to: table.get("service").and_then(|v| reader.parsed("service", v, "a service's name")),
        subset: table.get("subset").and_then(|v| reader.parsed("subset", v, "a subset's name")),
        origin: reader.origin(&table.span),
        service: service?,
        name: name?,
        from: from?,
        expect: expect?,
    })
}

fn caller(reader: &mut TomlReader<'_>, value: &Value<'_>) -> Option<Source> {
    let expected = "one caller such as \"web\" or \"node:web-7\"";
    let text = reader.string("from", value, expected)?;
    if text.contains('*') {
        return reader.mismatch("from", value, expected);
    }
    reader.accept(value.span(), source(text))
}

fn request(reader: &mut TomlReader<'_>, value: &Value<'_>) -> Option<(Method, String)> {
    let expected = "a method and a path such as \"GET /items?page=2\"";
    let is_path = |path: &str| path.starts_with('/') && path.bytes().all(|b| b.is_ascii_graphic());
    match reader.string("request", value, expected)?.split_once(' ') {
        Some((method, path)) if is_path(path) => {
            Some((reader.accept(value.span(), method.parse::<Method>())?, path.to_owned()))
        }
        _ => reader.mismatch("request", value, expected),
    }
}

fn headers(reader: &mut TomlReader<'_>, value: &Value<'_>) -> Option<Vec<(String, String)>> {
    let table = reader.table("header", value, "a table such as { x-canary = \"1\" }")?;
    if table.entries.len() > MATCH_PARTS_MAX {
        reader.error(value.span(), format!("test has more than {MATCH_PARTS_MAX} headers"));
    }
    let pairs = table.iter().filter_map(|(name, span, value)| {
        reader.accept(span, header_name(&name.to_ascii_lowercase()))?;
        Some((name.to_owned(), reader.string(name, value, "a string")?.to_owned()))
    });
    Some(pairs.collect())
}

impl PolicyTable for PolicyTest {
    fn id(&self) -> String {
        format!("test.{}/{}", self.service, self.name)
    }

    fn scope(&self) -> TableScope<'_> {
        TableScope::Service(&self.service)
    }

    fn origin(&self) -> &Origin {
        &self.origin
    }

    fn summary(&self) -> String {
        format!("expects {} for {}", self.expect.as_str(), self.from)
    }

    fn print(&self, out: &mut String) {
        let request = self.request.as_ref();
        let request = request.map(|(method, path)| format!("{} {path}", method.as_str()));
        let headers = self.headers.iter().map(|(name, value)| (name, string(value)));
        let claims = self.claims.iter().map(|(name, values)| (name, strings(values)));
        line(out, &format!("[[test.{}]]", self.service));
        pair(out, "name", Some(string(&self.name)));
        pair(out, "from", Some(string(&self.from.to_string())));
        pair(out, "request", request.as_deref().map(string));
        pair(out, "header", (!self.headers.is_empty()).then(|| inline(headers)));
        pair(out, "user", self.user.as_ref().map(|name| string(name.as_str())));
        pair(out, "claims", (!self.claims.is_empty()).then(|| inline(claims)));
        pair(out, "client", self.client.map(|address| string(&address.to_string())));
        pair(out, "expect", Some(string(self.expect.as_str())));
        pair(out, "service", self.to.as_ref().map(|name| string(name.as_str())));
        pair(out, "subset", self.subset.as_ref().map(|name| string(name.as_str())));
    }
}

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use mesh_core::api::{UsageFormat, UsageQuery, UsageReport};
use mesh_core::policy::{CalendarUnit, LimitKey, Price};
use mesh_core::time::UnixMillis;
use mesh_core::usage::{Account, AccountKind, Ledger, Period};

use super::export::Exporter;
use super::report::{ReportError, report};

fn month() -> Period {
    "2028-02".parse().unwrap()
}

/// Each entry has the price of a million requests and of a GiB, the requests and the bytes.
fn report_of(entries: &[(u64, u64, u64)]) -> UsageReport {
    report(&ledger_of(entries), (&UsageQuery::default(), false), month().start(), |_| true)
        .unwrap()
        .0
}

fn ledger_of(entries: &[(u64, u64, u64)]) -> Ledger {
    let mut ledger = Ledger::default();
    for (index, &(price, requests, bytes)) in entries.iter().enumerate() {
        let account = Account {
            period: month(),
            service: "orders".parse().unwrap(),
            name: "api".parse().unwrap(),
            key: vec![LimitKey::Identity],
            kind: AccountKind::Meter(Some(Price {
                currency: "EUR".into(),
                million_requests: price,
                gib: price,
            })),
        };
        ledger.totals.add(
            &account,
            &format!("web\t{}xx", index + 1),
            [requests, 7, 0, bytes, 0, 0].into(),
        );
    }
    ledger
}

#[test]
fn costs_are_exact_and_rounded_once() {
    let cost = |entries: &[_]| report_of(entries).rows[0].cost.clone().unwrap();
    assert_eq!(cost(&[(100_000_000, 1_000_000, 0), (200_000_000, 0, 1 << 30)]), "0.30");
    assert_eq!(cost(&[(400_000_000, 1, 0)]), "0.0000004");
    assert_eq!(cost(&[(1, 499_999, 0)]), "0.00");
    assert_eq!(cost(&[(1, 250_000, 0), (1, 250_000, 0)]), "0.000000001");
    assert_eq!(cost(&[(1_000_000_000, 9_007_199_254_740_993, 0)]), "9007199254.740993");
}

#[test]
fn expired_days_are_an_error_and_not_a_short_total() {
    let mut ledger = Ledger::default();
    ledger.kept_from.insert(CalendarUnit::Day, month().end());
    let run = |per| {
        report(
            &ledger,
            (&UsageQuery { per, ..UsageQuery::default() }, false),
            month().start(),
            |_| true,
        )
    };
    assert!(run(None).is_ok());
    assert_eq!(
        run(Some(CalendarUnit::Day)),
        Err(ReportError::DaysExpired("2028-03-01".parse().unwrap()))
    );
}

#[test]
fn final_event_keeps_its_id_when_late_usage_arrives() {
    let id = |requests, now: UnixMillis| {
        let exporter = Exporter {
            report: &report_of(&[(1, requests, 0)]),
            prices: &[],
            filter: &[].into(),
            ledger: None,
            trust_domain: "mesh",
            shared_since: None,
            now,
        };
        let text = exporter.export(UsageFormat::CloudEvents).unwrap().text;
        serde_json::from_str::<serde_json::Value>(&text).unwrap()[0]["id"].clone()
    };
    let (open, closed) = (month().end(), month().end().plus(3_600_000));
    assert_eq!(id(1, closed), id(2, closed));
    assert_ne!(id(1, open), id(1, closed));
}

#[test]
fn event_does_not_depend_on_other_meters() {
    let first_event = |meters: &[(&str, LimitKey)]| {
        let mut ledger = Ledger::default();
        for (service, key) in meters {
            let (service, name) = (service.parse().unwrap(), "api".parse().unwrap());
            let account = Account {
                period: month(),
                service,
                name,
                key: vec![key.clone()],
                kind: AccountKind::Meter(None),
            };
            ledger.totals.add(&account, "web\t2xx", [1, 0, 0, 0, 0, 0].into());
        }
        let query = UsageQuery { per: Some(CalendarUnit::Month), ..UsageQuery::default() };
        let report = &report(&ledger, (&query, false), month().start(), |_| true).unwrap().0;
        let now = month().end().plus(3_600_000);
        let exporter = Exporter {
            report,
            prices: &[],
            filter: &[].into(),
            ledger: Some(&ledger),
            trust_domain: "mesh",
            shared_since: None,
            now,
        };
        let text = exporter.export(UsageFormat::CloudEvents).unwrap().text;
        serde_json::from_str::<serde_json::Value>(&text).unwrap()[0].clone()
    };
    let alone = first_event(&[("orders", LimitKey::Identity)]);
    let mut beside = first_event(&[("orders", LimitKey::Identity), ("search", LimitKey::User)]);
    assert_ne!(beside.as_object_mut().unwrap().remove("formerid").unwrap(), alone["id"]);
    assert_eq!(beside, alone);
}

#[test]
fn focus_has_a_row_for_each_unit_and_price() {
    let ledger = ledger_of(&[(100_000_000, 3_000_000, 1 << 29), (200_000_000, 5, 1 << 30)]);
    let (report, prices) =
        &report(&ledger, (&UsageQuery::default(), true), month().start(), |_| true).unwrap();
    let exporter = Exporter {
        report,
        prices,
        filter: &[].into(),
        ledger: None,
        trust_domain: "mesh",
        shared_since: None,
        now: month().end(),
    };
    let text = exporter.export(UsageFormat::Focus).unwrap().text;
    let lines = Vec::from_iter(text.lines().map(|line| Vec::from_iter(line.split(','))));
    let columns = ["PricingQuantity", "PricingUnit", "ListUnitPrice", "BilledCost"]
        .map(|name| lines[0].iter().position(|one| *one == name).unwrap());
    let rows = Vec::from_iter(lines[1..].iter().map(|line| columns.map(|at| line[at]).join(" ")));
    assert_eq!(
        rows,
        [
            "3000000.0 Requests 0.0000001 0.30",
            "0.5 GiB 0.10 0.05",
            "5.0 Requests 0.0000002 0.000001",
            "1.0 GiB 0.20 0.20"
        ]
    );
}

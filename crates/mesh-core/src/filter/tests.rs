#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use proptest::prelude::*;

use super::*;
use crate::limits::{FILTER_BYTES_MAX, FILTER_DEPTH_MAX};

/// A request with these string attributes and this duration. It has a status if its code is
/// numeric.
struct TestCall(&'static [(Attribute, &'static str)], u64);

impl Call for TestCall {
    fn get(&self, of: Attribute) -> Option<Value<'_>> {
        let text = |of| self.0.iter().find(|(known, _)| *known == of).map(|(_, text)| *text);
        match of {
            Attribute::Took => Some(Value::Number(self.1)),
            Attribute::Status => text(Attribute::Code)?.parse().ok().map(Value::Number),
            _ => text(of).map(|text| Value::Text(text.into())),
        }
    }
}

const REFUSED: TestCall = TestCall(
    &[
        (Attribute::Src, "web"),
        (Attribute::Dst, "orders"),
        (Attribute::Method, "GET"),
        (Attribute::Path, "/v2/\"items\""),
        (Attribute::Code, "503"),
        (Attribute::Flags, "no_endpoint"),
    ],
    300_000,
);
const CONNECTION: TestCall = TestCall(
    &[(Attribute::Src, "web"), (Attribute::Dst, "db"), (Attribute::Code, "done")],
    2_000_000,
);

#[test]
fn filters_match_expected_calls() {
    let cases = [
        ("status >= 500", [true, false]),
        ("status < 500", [false, false]),
        ("not status >= 500", [false, true]),
        ("status != 503", [false, true]),
        ("dst = \"orders\"", [true, false]),
        ("dst = \"order\"", [false, false]),
        ("dst = \"or*\"", [true, false]),
        ("dst = \"*\"", [true, true]),
        ("method != \"POST\"", [true, true]),
        ("took > 250ms", [true, true]),
        ("took > 300ms", [false, true]),
        ("took >= 2s and took <= 2000000us", [false, true]),
        ("took < 1m", [true, true]),
        ("flags", [true, false]),
        ("method", [true, false]),
        ("status", [true, false]),
        ("code = \"done\" or flags = \"no_endpoint\"", [true, true]),
        ("src = \"web\" and (dst = \"db\" or dst = \"cache\")", [false, true]),
        ("dst = \"db\" or dst = \"orders\" and status = 200", [false, true]),
        (r#"path = "/v2/\"items\"""#, [true, false]),
        ("not not flags", [true, false]),
        ("(((flags)))", [true, false]),
    ];
    for (text, want) in cases {
        let filter: Filter = text.parse().unwrap_or_else(|error| panic!("{text}: {error}"));
        let found = [filter.matches(&REFUSED), filter.matches(&CONNECTION)];
        assert_eq!(found, want, "{text}");
    }
    assert_eq!(Filter::failed().to_string().parse(), Ok(Filter::failed()));
}

#[test]
fn errors_give_column_and_expectation() {
    let cases = [
        ("", "column 1: \"\", expected an attribute such as status"),
        ("stauts >= 500", "column 1: unknown attribute \"stauts\", expected \"status\""),
        ("dst = \"ü\" and  pth = \"/\"", "column 16: unknown attribute \"pth\", expected \"path\""),
        ("status => 500", "column 9: >, expected a number such as 500"),
        ("status 500", "column 8: \"500\", expected one of = != < <= > >="),
        ("status >= 5xx", "column 11: 5xx, expected a number such as 500"),
        ("status >=", "column 10: nothing, expected a number such as 500"),
        ("took > 250", "column 8: 250, expected a duration such as 250ms or 2s"),
        ("took > 99999999999999999999s", "column 8: 99999999999999999999s, expected a duration"),
        ("dst = orders", "column 7: orders, expected a quoted string such as \"web\""),
        ("dst = \"orders", "column 7: \"orders is unterminated, expected a closing quote"),
        (r#"dst = "a\""#, "column 7: \"a\\\" is unterminated"),
        ("dst = \"", "column 7: \" is unterminated"),
        ("dst > \"a\"", "column 5: \">\", expected = or != because dst is a string"),
        (
            "time > 5s",
            "column 1: time cannot be used in a filter, expected an attribute such as took",
        ),
        ("(flags", "column 7: \"\", expected \")\""),
        ("flags)", "column 6: \")\", expected \"and\", \"or\" or the end"),
        ("flags and", "column 10: \"\", expected an attribute"),
        ("flags && status", "column 7: \"&\", expected one of"),
    ];
    for (text, want) in cases {
        let error = text.parse::<Filter>().unwrap_err().to_string();
        assert!(error.starts_with(want), "{text:?} gave {error:?}");
    }
}

#[test]
fn filter_depth_and_length_are_limited() {
    let nested = |depth: usize| format!("{}flags{}", "(".repeat(depth), ")".repeat(depth));
    assert!(nested(FILTER_DEPTH_MAX - 1).parse::<Filter>().is_ok());
    let error = nested(FILTER_DEPTH_MAX).parse::<Filter>().unwrap_err();
    assert_eq!(error.column, FILTER_DEPTH_MAX + 1, "{error}");
    let long = format!("dst = \"{}\"", "x".repeat(FILTER_BYTES_MAX));
    assert!(long.parse::<Filter>().unwrap_err().to_string().contains("bytes, expected"));
}

fn any_expr() -> impl Strategy<Value = Expr> {
    let of = |kind: fn(Kind) -> bool| {
        let all: Vec<_> = Attribute::ALL.into_iter().filter(|of| kind(of.kind())).collect();
        proptest::sample::select(all)
    };
    let texts = || of(|kind| kind == Kind::Text);
    let numbers = of(|kind| matches!(kind, Kind::Number | Kind::Span));
    let pattern = ("[^*]{0,8}", any::<bool>());
    let pattern = pattern.prop_map(|(text, is_prefix)| Pattern { text, is_prefix });
    let leaf = prop_oneof![
        texts().prop_map(Expr::Has),
        (texts(), any::<bool>(), pattern).prop_map(|(of, is, text)| Expr::Text {
            attribute: of,
            equals: is,
            text
        }),
        (numbers, proptest::sample::select(Comparison::ALL.to_vec()), any::<u64>())
            .prop_map(|(of, order, number)| Expr::Number { attribute: of, op: order, number }),
    ];
    leaf.prop_recursive(3, 12, 3, |inner| {
        let many = || proptest::collection::vec(inner.clone(), 2..4);
        prop_oneof![
            inner.clone().prop_map(|test| Expr::Not(Box::new(test))),
            many().prop_map(Expr::And),
            many().prop_map(Expr::Or),
        ]
    })
}

proptest! {
    #[test]
    fn printed_filter_parses_back(test in any_expr()) {
        let filter = Filter(test);
        let text = filter.to_string();
        prop_assume!(text.len() <= FILTER_BYTES_MAX);
        prop_assert_eq!(text.parse::<Filter>(), Ok(filter), "{}", text);
    }

    #[test]
    fn parser_never_panics(text in "\\PC{0,40}|[a-z\"\\\\()=<>!* 0-9]{0,40}") {
        if let Ok(filter) = text.parse::<Filter>() {
            prop_assert_eq!(filter.to_string().parse::<Filter>(), Ok(filter));
        }
    }
}

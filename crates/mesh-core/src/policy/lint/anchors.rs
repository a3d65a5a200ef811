//! Recognizes regexes that are written to search a text, as those of nginx do, although a policy's
//! regex must match all of it.

use regex_syntax::ParserBuilder;
use regex_syntax::hir::{Class, Hir, HirKind, Look};

/// What a match does. The more a missed request costs, the less evidence a warning needs.
#[derive(Clone, Copy)]
pub(super) enum Purpose {
    /// It routes, allows or limits requests.
    Select,
    /// It is in a deny rule.
    Deny,
    /// Its route responds with an error, which is how nginx blocks requests.
    Block,
}

pub(super) fn parse(pattern: &str) -> Option<Hir> {
    ParserBuilder::new().unicode(false).utf8(false).build().parse(pattern).ok()
}

/// Returns whether `pattern` probably misses requests that it is meant for.
pub(super) fn is_search(pattern: &str, purpose: Purpose) -> bool {
    let Some(hir) = parse(pattern) else {
        return false;
    };
    let is_open = has_open_edge(&hir, <[Hir]>::first) || has_open_edge(&hir, <[Hir]>::last);
    // Nobody who knows that the whole text must match anchors only one end.
    let has_anchor = hir.properties().look_set().contains_anchor();
    is_open
        && match purpose {
            Purpose::Select => has_anchor,
            Purpose::Deny => has_anchor || hir.properties().maximum_len().is_some(),
            Purpose::Block => true,
        }
}

/// Returns whether an alternative has neither an anchor nor `.*` at the end that `edge` selects.
fn has_open_edge(hir: &Hir, edge: fn(&[Hir]) -> Option<&Hir>) -> bool {
    match hir.kind() {
        HirKind::Look(Look::Start | Look::End) => false,
        HirKind::Repetition(repeated) if repeated.max.is_none() && is_dot(&repeated.sub) => false,
        HirKind::Repetition(repeated) => has_open_edge(&repeated.sub, edge),
        HirKind::Capture(group) => has_open_edge(&group.sub, edge),
        HirKind::Concat(parts) => edge(parts).is_none_or(|part| has_open_edge(part, edge)),
        HirKind::Alternation(all) => all.iter().any(|one| has_open_edge(one, edge)),
        HirKind::Empty | HirKind::Literal(_) | HirKind::Class(_) | HirKind::Look(_) => true,
    }
}

fn is_dot(hir: &Hir) -> bool {
    let HirKind::Class(Class::Bytes(class)) = hir.kind() else { return false };
    class.iter().any(|range| range.start() <= b'!' && range.end() >= b'~')
}

/// Returns the regex that finds `pattern` anywhere in a text, with the same groups.
pub(super) fn searching(pattern: &str) -> String {
    format!(".*?(?:{pattern}).*")
}

/// Returns the regex that states that `pattern` is meant for a whole text.
pub(super) fn anchored(pattern: &str) -> String {
    format!("^(?:{pattern})$")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use regex::bytes::RegexBuilder;

    use super::*;
    use crate::policy::Pattern;

    const ALTERNATIVE: &str =
        r"(\^|\.\*|\(\^\|/\))?(a|/|\[\^/\]\+|\(a\|b\)|/\?){1,3}(\$|\.\*|\(/\|\$\))?";

    proptest! {
        #[test]
        fn blocking_regex_is_reported_unless_it_finds_what_a_search_finds(
            alternatives in prop::collection::vec(ALTERNATIVE, 1..3),
            texts in prop::collection::vec("[ab/]{0,5}", 20),
        ) {
            let pattern = alternatives.join("|");
            let search = RegexBuilder::new(&pattern).unicode(false).build().unwrap();
            let is_reported = is_search(&pattern, Purpose::Block);
            prop_assert!(!is_search(&anchored(&pattern), Purpose::Block));
            let fixed = Pattern::from(if is_reported { searching(&pattern) } else { pattern });
            prop_assert!(!is_search(fixed.as_str(), Purpose::Block));
            for text in texts.iter().map(String::as_bytes) {
                prop_assert_eq!(fixed.decides(text), Some(search.is_match(text)));
            }
        }
    }
}

//! Formats events, one per line.

use mesh_core::api::Event;

use crate::output::sanitize;

/// Formats one event.
pub(super) fn event(event: &Event) -> String {
    let Event { at, revision: _, what, subject, by, text } = event;
    sanitize(&format!("{at}  {what:<20}  {subject:<24}  {by}  {text}")).trim_end().to_owned()
}

#[cfg(test)]
mod tests {
    use mesh_core::time::UnixMillis;

    use super::*;

    #[test]
    fn event_is_formatted_as_one_line() {
        let gone = Event {
            at: UnixMillis(1_795_366_861_000),
            revision: None,
            what: "node_gone".to_owned(),
            subject: "web-7".to_owned(),
            by: "mesh".to_owned(),
            text: "two\nlines".to_owned(),
        };
        let want = "2026-11-22T17:01:01Z  node_gone             web-7                     mesh  \
            two\u{fffd}lines";
        assert_eq!(event(&gone), want);
    }
}

//! Runs `mesh events`.

use std::collections::BTreeSet;
use std::time::Duration;

use mesh_core::api::Event;
use mesh_core::name::ServerName;
use mesh_core::revision::Revision;
use mesh_core::time::UnixMillis;
use mesh_net::client::{Client, ReadOptions};
use mesh_net::clock::now;
use tokio::time::sleep;

use super::args::EventsArgs;
use super::render::Columns;
use crate::commands::status::run::STATUS_TIMEOUT;
use crate::context::Context;
use crate::error::CliError;
use crate::output::note;

/// How often servers are polled for events. `EVENTS_SEEN_MAX` events are remembered for
/// deduplication.
const EVENTS_POLL: Duration = Duration::from_secs(1);
const EVENTS_SEEN_MAX: usize = 50_000;

/// Prints the events of all reachable servers. Every server is polled, because some events are
/// recorded by only one of them.
pub(crate) async fn run(context: &Context, args: EventsArgs) -> Result<(), CliError> {
    let since = u64::try_from(args.since.as_millis()).unwrap_or(u64::MAX);
    let since = UnixMillis(now().0.saturating_sub(since));
    let mut sources = EventSources::discover(context).await?;
    let mut columns = Columns::default();
    loop {
        let mut events = sources.next().await?;
        events.retain(|event| event.at >= since);
        events.iter().for_each(|event| columns.fit(event));
        for event in &events {
            context.output.line(event, || Some(columns.format(event)))?;
        }
        if !args.follow {
            return Ok(());
        }
        sleep(EVENTS_POLL).await;
    }
}

/// The servers polled for events, and the keys of the events already returned.
pub(crate) struct EventSources {
    servers: Vec<EventSource>,
    seen: BTreeSet<EventKey>,
}

struct EventSource {
    name: ServerName,
    client: Client,
    /// The cursor: when the server's event log began, and the number of the last event read.
    cursor: (UnixMillis, u64),
    /// Whether a warning has been printed that this server is unreachable.
    unreachable: bool,
}

/// Identifies an event regardless of which server reports it.
type EventKey = (Option<Revision>, String, String, String);

impl EventSources {
    /// Fetches the list of servers from any one of them.
    ///
    /// # Errors
    /// Returns a `CliError` if no server responds.
    pub(crate) async fn discover(context: &Context) -> Result<Self, CliError> {
        let credentials = context.credentials()?;
        let servers =
            credentials.client(context.addresses())?.servers(ReadOptions::stale()).await?.value;
        let to_source = |info: mesh_core::api::ServerInfo| {
            let client = credentials.client(vec![info.api_address])?.with_timeout(STATUS_TIMEOUT);
            let (cursor, unreachable) = ((UnixMillis(0), 0), false);
            Ok::<_, CliError>(EventSource { name: info.name, client, cursor, unreachable })
        };
        let servers = servers.into_iter().map(to_source).collect::<Result<_, _>>()?;
        Ok(Self { servers, seen: BTreeSet::new() })
    }

    /// Returns the new events, in order.
    ///
    /// # Errors
    /// `CliError::Unavailable` if no server responds.
    pub(crate) async fn next(&mut self) -> Result<Vec<Event>, CliError> {
        let responses =
            futures_util::future::join_all(self.servers.iter_mut().map(EventSource::next)).await;
        if responses.iter().all(Option::is_none) {
            return Err(CliError::Unavailable("no server responded".to_owned()));
        }
        let mut events: Vec<Event> = responses.into_iter().flatten().flatten().collect();
        events.sort();
        events.retain(|event| self.seen.insert(event_key(event)));
        while self.seen.len() > EVENTS_SEEN_MAX {
            self.seen.pop_first();
        }
        Ok(events)
    }
}

impl EventSource {
    /// Returns this server's new events, or `None` if it does not respond.
    async fn next(&mut self) -> Option<Vec<Event>> {
        let (since, last) = self.cursor;
        let mut result = self.client.events(last).await;
        if let Ok(response) = &result
            && response.since != since
            && last != 0
        {
            // The server restarted, so its event numbers start over.
            result = self.client.events(0).await;
        }
        match result {
            Ok(response) => {
                (self.cursor, self.unreachable) = ((response.since, response.last), false);
                Some(response.events)
            }
            Err(error) => {
                if !std::mem::replace(&mut self.unreachable, true) {
                    note(&format!("cannot fetch events from server {}: {error}", self.name));
                }
                None
            }
        }
    }
}

fn event_key(event: &Event) -> EventKey {
    let Event { at, revision, what, subject, by, text } = event;
    let discriminator = match (revision, what.as_str()) {
        // A replicated event is identical on all servers except for its timestamp.
        (Some(_), _) => String::new(),
        (None, "leader") => text.clone(),
        (None, _) => format!("{by} {}", at.0),
    };
    (*revision, what.clone(), subject.clone(), discriminator)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn same_event_from_several_servers_is_deduplicated() {
        let event = |at, revision, what: &str, by: &str| Event {
            at: UnixMillis(at),
            revision,
            what: what.to_owned(),
            subject: "ctl-1".to_owned(),
            by: by.to_owned(),
            text: "term 5".to_owned(),
        };
        let (one, other) = ("server:ctl-1", "server:ctl-2");
        let gone = Some(Revision::new(1, 7));
        let cases = [
            ((gone, "node_gone"), true),
            ((None, "leader"), true),
            ((None, "no_leader"), false),
            ((None, "certificate_refused"), false),
        ];
        for ((revision, what), same) in cases {
            let pair = [event(1, revision, what, one), event(2, revision, what, other)];
            assert_eq!(event_key(&pair[0]) == event_key(&pair[1]), same, "{what}");
        }
    }
}

//! Adapts requests for an agent that speaks minor version 0 of the link protocol.
//!
//! Such an agent only accepts canonical paths and hosts, supports no upgrade except WebSocket, and
//! drops `Expect`.

use std::borrow::Cow;

use http::{Method, StatusCode};
use mesh_core::inspect::path_of;
use mesh_core::path::{self, Spellings};
use mesh_http::Interim;
use mesh_http::http1::Upgrade;
use mesh_http::message::{Fields, is_path, name};
use mesh_link::{LinkClient, RequestHead};

use crate::error::RequestError;
use crate::http::normalize::{Canonical, is_plain_method};

/// Headers within these limits are accepted by every agent.
const SMALL_HEAD_BYTES: usize = 8 << 10;
const SMALL_HEAD_FIELDS: usize = 64;

/// Returns the request head to send on `link` instead of `head`, if the peer needs a different one.
/// The peer of a new link has not announced its capabilities yet, and only requests that depend on
/// them wait for that.
pub(super) async fn adapt(
    link: &LinkClient, head: &RequestHead, client: &dyn Interim,
) -> Result<Option<RequestHead>, RequestError> {
    let downgraded = for_older_agent(head);
    let size = head.fields.block().len() + head.path.as_ref().map_or(0, String::len);
    let is_small = size <= SMALL_HEAD_BYTES && head.fields.len() <= SMALL_HEAD_FIELDS;
    if is_small && head.fields.style().is_none() && downgraded.as_ref() == Ok(head) {
        return Ok(None);
    }
    link.wait_for_peer_settings().await;
    if link.is_extended() || !link.is_open() {
        return Ok(None);
    }
    if downgraded.is_ok() && head.fields.contains(name::EXPECT) {
        client.send(StatusCode::CONTINUE, Fields::new());
    }
    downgraded.map(Some)
}

fn for_older_agent(head: &RequestHead) -> Result<RequestHead, RequestError> {
    let rejected = |error: &dyn std::fmt::Display| {
        RequestError::BadRequest(format!(
            "{error}; upgrade the agent of the called service to forward this"
        ))
    };
    if !is_plain_method(head.method.as_str()) {
        return Err(rejected(&"method is not upper-case letters"));
    }
    let mut downgraded = head.clone();
    let (target, authority) = (head.path.as_deref().unwrap_or_default(), head.authority.as_deref());
    let original = path_of(target);
    let path = path::canonical_as(original, Spellings::ALL).map_err(|error| rejected(&error))?;
    let query = target.get(original.len()..).unwrap_or_default();
    let escaped = [path, escape_query(query)].concat();
    if !is_path(&escaped) {
        return Err(rejected(&"query has a fragment or bytes that are not ASCII"));
    }
    downgraded.path = Some(escaped);
    if let Some(canonical) = Canonical::new(target, authority.unwrap_or_default())?.authority() {
        downgraded.authority = Some(canonical.to_owned());
    }
    downgraded.fields.remove(name::EXPECT);
    downgraded.upgrade.clear();
    let websocket = head.upgrade.split(',').find_map(|protocol| Upgrade::named(protocol.trim()));
    if let Some(websocket) = websocket.filter(|_| head.method == Method::GET) {
        downgraded.upgrade.push_str(websocket.as_str());
        downgraded.fields.remove(name::CONTENT_LENGTH);
    }
    Ok(downgraded)
}

/// Adds the escapes to `query` that agents of that version add themselves.
fn escape_query(query: &str) -> Cow<'_, str> {
    if !query.contains(['"', '<', '>']) {
        return Cow::Borrowed(query);
    }
    Cow::Owned(query.replace('"', "%22").replace('<', "%3C").replace('>', "%3E"))
}

//! Lists and watches one kind of resource, by the rules of client-go's reflector.
//!
//! A list is consistent, so the state never goes back in time. A broken watch continues from its
//! last version. While the API server cannot be reached, the last state stays.

use std::collections::BTreeMap;
use std::time::Duration;

use http::StatusCode;
use mesh_net::registry_client::{RegistryClient, RegistryError, WATCH_SECONDS};
use mesh_net::telemetry::Chain;
use serde::Deserialize;
use serde_json::Value;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::backoff;

/// The attempts after which a failure is reported, and after which a watch is given up for a list.
const FAILURES_MIN: u32 = 4;
const FAILURES_PER_LIST: u32 = 8;
const WATCH_PAUSE: Duration = Duration::from_millis(200);
const FORBIDDEN_PAUSE: Duration = Duration::from_secs(30);
/// How long a watch must last to count as working. A server reports most errors after its 200.
const WORKING_AFTER: Duration = Duration::from_secs(1);
const PAGE_ITEMS: &str = "500";

/// What is kept of an object of the core API.
pub(in crate::containers) trait Resource: PartialEq + Sized {
    const PLURAL: &'static str;

    fn key(object: &Value) -> Option<&str> {
        object["metadata"]["uid"].as_str()
    }

    /// Returns `None` if the object is of no interest, also if it was before.
    fn describe(object: &Value) -> Option<Self>;

    /// Returns what remains of a deleted object.
    fn describe_deleted(_object: &Value) -> Option<Self> {
        None
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::containers) struct Watched<T> {
    /// `None` until they have been listed.
    pub(in crate::containers) by_uid: Option<BTreeMap<String, T>>,
    pub(in crate::containers) error: Option<String>,
}

impl<T> Default for Watched<T> {
    fn default() -> Self {
        Self { by_uid: None, error: None }
    }
}

#[derive(Deserialize)]
struct WatchEvent {
    r#type: String,
    object: Value,
}

struct Reflector<'a, T> {
    client: &'a RegistryClient,
    selector: &'a str,
    state: &'a watch::Sender<Watched<T>>,
    /// Where the next watch starts.
    version: Option<String>,
    failures: u32,
}

/// Keeps `state` equal to the objects that the field `selector` matches. Never returns.
pub(in crate::containers) async fn follow<T: Resource>(
    client: &RegistryClient, selector: &str, state: &watch::Sender<Watched<T>>,
) {
    let mut reflector = Reflector { client, selector, state, version: None, failures: 0 };
    loop {
        let Err(error) = reflector.list_and_watch().await else {
            sleep(WATCH_PAUSE).await;
            continue;
        };
        reflector.failures += 1;
        let failures = reflector.failures;
        let has_status = |wanted| matches!(error, RegistryError::Status(it, _) if it == wanted);
        if has_status(StatusCode::GONE) || failures.is_multiple_of(FAILURES_PER_LIST) {
            reflector.version = None;
        }
        let mut pause = backoff::wait_before(failures, backoff::random_permille());
        if failures >= FAILURES_MIN {
            state.send_modify(|state| state.error = Some(Chain(&error).to_string()));
            pause = if has_status(StatusCode::FORBIDDEN) { FORBIDDEN_PAUSE } else { pause };
        }
        sleep(pause).await;
    }
}

impl<T: Resource> Reflector<'_, T> {
    async fn list_and_watch(&mut self) -> Result<(), RegistryError> {
        let version = match self.version.clone() {
            Some(version) => version,
            None => self.list().await?,
        };
        self.version = Some(version.clone());
        let seconds = WATCH_SECONDS.to_string();
        let query = [
            ("fieldSelector", self.selector),
            ("watch", "true"),
            ("allowWatchBookmarks", "true"),
            ("resourceVersion", &version),
            ("timeoutSeconds", &seconds),
        ];
        let mut events = self.client.get(&["api", "v1", T::PLURAL], &query).await?;
        loop {
            // Cancel safe: the stream keeps what it has read of a line.
            if let Ok(event) = timeout(WORKING_AFTER, events.json_line()).await {
                let Some(event) = event? else { return Ok(()) };
                self.apply(&event)?;
            }
            self.failures = 0;
            self.state.send_if_modified(|state| state.error.take().is_some());
        }
    }

    /// Returns the version of the list.
    async fn list(&self) -> Result<String, RegistryError> {
        let (mut all, mut next) = (BTreeMap::new(), String::new());
        loop {
            let query =
                [("fieldSelector", self.selector), ("limit", PAGE_ITEMS), ("continue", &next)];
            let response = self.client.get(&["api", "v1", T::PLURAL], &query).await?;
            let page: Value = response.json().await?;
            let items = page["items"].as_array().into_iter().flatten();
            all.extend(items.filter_map(|it| Some((T::key(it)?.to_owned(), T::describe(it)?))));
            next = text(&page["metadata"]["continue"]);
            if next.is_empty() {
                self.state.send_modify(|state| state.by_uid = Some(all));
                return Ok(text(&page["metadata"]["resourceVersion"]));
            }
        }
    }

    fn apply(&mut self, WatchEvent { r#type, object }: &WatchEvent) -> Result<(), RegistryError> {
        let described = match r#type.as_str() {
            "ERROR" => {
                let code = object["code"].as_u64().and_then(|code| u16::try_from(code).ok());
                let status = code.and_then(|code| StatusCode::from_u16(code).ok());
                let status = status.unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
                return Err(RegistryError::Status(status, text(&object["message"])));
            }
            "DELETED" => T::describe_deleted(object),
            _ => T::describe(object),
        };
        self.version = Some(text(&object["metadata"]["resourceVersion"]));
        // A bookmark has only a version.
        let Some(key) = T::key(object) else { return Ok(()) };
        self.state.send_if_modified(|state| {
            let all = state.by_uid.get_or_insert_default();
            let has_changed = all.get(key) != described.as_ref();
            match described {
                Some(described) => all.insert(key.to_owned(), described),
                None => all.remove(key),
            };
            has_changed
        });
        Ok(())
    }
}

/// Returns a string of an object, which is empty if it is missing.
pub(super) fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use mesh_net::registry_client::RegistryAccess;
    use serde_json::json;
    use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
    use tokio::net::TcpListener;

    use super::*;
    use crate::containers::kubernetes::pods::Pods;

    /// A real API server cannot be made to send these errors.
    #[tokio::test]
    async fn only_an_expired_version_leads_to_another_list() {
        let pod = |uid: &str, version: &str, annotations: Value| {
            json!({ "metadata": {
                "uid": uid, "name": uid, "namespace": "shop", "resourceVersion": version,
                "annotations": annotations,
            } })
        };
        let claim = || json!({ "mesh.service": "web" });
        let page = |next: &str, version: &str, uid: &str| {
            let metadata = json!({ "continue": next, "resourceVersion": version });
            json!({ "metadata": metadata, "items": [pod(uid, "1", claim())] })
        };
        let error = |code: u16| json!({ "type": "ERROR", "object": { "code": code } });
        let unclaimed = json!({ "type": "MODIFIED", "object": pod("a", "8", json!({})) });
        let script = [
            ("continue= ", page("more", "7", "a"), vec![]),
            ("continue=more ", page("", "7", "b"), vec![]),
            ("resourceVersion=7&", unclaimed, vec!["a", "b"]),
            ("resourceVersion=8&", error(500), vec!["b"]),
            ("resourceVersion=8&", error(410), vec!["b"]),
            ("continue= ", page("", "9", "c"), vec!["b"]),
            ("resourceVersion=9&", error(500), vec!["c"]),
        ];
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap()).parse().unwrap();
        let (token_file, token, identity) = (None, None, None);
        let access = RegistryAccess { url, token_file, token, ca: "".into(), identity };
        let (client, pods) = (RegistryClient::new(access), watch::Sender::new(Pods::default()));
        let serve = async {
            for (want, body, known) in script {
                let (mut stream, mut head) =
                    (BufReader::new(listener.accept().await.unwrap().0), String::new());
                while !head.ends_with("\r\n\r\n") {
                    assert_ne!(stream.read_line(&mut head).await.unwrap(), 0);
                }
                assert!(head.contains(want), "{want} is not in {head}");
                let found = pods.borrow().by_uid.clone().unwrap_or_default();
                assert_eq!(Vec::from_iter(found.keys()), known, "before {want}");
                let response = format!("HTTP/1.1 200 OK\r\nconnection: close\r\n\r\n{body}\n");
                stream.write_all(response.as_bytes()).await.unwrap();
            }
        };
        tokio::select! {
            () = follow(&client, "", &pods) => unreachable!("it never returns"),
            () = serve => {}
        }
    }
}

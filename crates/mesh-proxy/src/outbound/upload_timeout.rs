//! Timeouts for requests with slow bodies. A slow client must not make the endpoint look slow.

use std::future::poll_fn;
use std::pin::Pin;
use std::time::Duration;

use http::StatusCode;
use mesh_http::message::{Body, Fields, Part};
use mesh_http::{Interim, Reject};
use tokio::time::{Instant, timeout, timeout_at};

use super::attempt::AttemptDeadline;
use super::routing::RouteDecision;
use crate::body::ProxyBody;
use crate::error::RequestError;
use crate::http::grpc;
use crate::tcp::{ActivityCounter, StreamTimeouts};

/// How long a client of a gateway may pause in a request body, unless policy sets `idle_timeout`.
pub(super) const GATEWAY_PAUSE_MAX: Duration = Duration::from_secs(60);

/// The response to a client that stopped sending its body.
pub(super) const PAUSED_TOO_LONG: Reject = Reject {
    status: StatusCode::REQUEST_TIMEOUT,
    why: "the request body paused for longer than idle_timeout",
};

/// The side that caused a timeout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TimeoutCause {
    Endpoint,
    Client,
}

/// The progress of a request body that is being sent.
pub(super) struct Upload {
    pub(super) activity: ActivityCounter,
    /// How long the client may pause.
    pub(super) idle: Duration,
    /// Whether the client may be waiting for `100 Continue` before it starts.
    pub(super) expects_continue: bool,
}

/// Forwards interim responses to the `client`. `100 Continue` counts as the start of its upload.
pub(super) struct ContinueObserver<'a> {
    pub(super) client: &'a dyn Interim,
    pub(super) activity: Option<ActivityCounter>,
}

impl Interim for ContinueObserver<'_> {
    fn send(&self, status: StatusCode, fields: Fields) {
        if let Some(activity) = self.activity.as_ref().filter(|_| status == StatusCode::CONTINUE) {
            activity.add(1);
        }
        self.client.send(status, fields);
    }
}

/// Returns how long the client may pause in the body of a request with `fields`. `idle` is the
/// agent's idle timeout.
pub(super) fn pause_max(decision: &RouteDecision, fields: &Fields, idle: Duration) -> Duration {
    // Long pauses are normal in a gRPC stream.
    let is_strict = decision.site_scheme.is_some() && !grpc::is_grpc_content_type(fields);
    let default = if is_strict { idle.min(GATEWAY_PAUSE_MAX) } else { idle };
    StreamTimeouts::from_policy(decision.resilience(), default).idle
}

/// Awaits `sending` within `deadline`. With an `upload`, the timeout starts at the end of the body, or
/// when the endpoint last accepted part of it. `sending` is borrowed so that it is not stored
/// twice.
pub(super) async fn within_deadline<T>(
    mut sending: Pin<&mut impl Future<Output = T>>, deadline: AttemptDeadline,
    upload: Option<Upload>,
) -> Result<T, TimeoutCause> {
    let (mut expires_at, mut last_count, mut last_progress_at) = (deadline.expires_at, 0, None);
    loop {
        let next_check =
            upload.as_ref().map(|upload| Instant::now() + (upload.idle / 8).min(deadline.timeout));
        if let Ok(sent) = timeout_at(
            next_check.map_or(expires_at, |next_check| next_check.min(expires_at)),
            sending.as_mut(),
        )
        .await
        {
            return Ok(sent);
        }
        let Upload { activity, idle, expects_continue } =
            upload.as_ref().ok_or(TimeoutCause::Endpoint)?;
        let (now, count) = (Instant::now(), activity.get());
        let has_progressed = std::mem::replace(&mut last_count, count) != count;
        let paused_since = if has_progressed {
            *last_progress_at.insert(now)
        } else {
            *last_progress_at.get_or_insert(now)
        };
        let is_paused = activity.awaits_client() && (count > 0 || !expects_continue);
        expires_at = match activity.sent_at() {
            Some(sent) => expires_at.max(sent + deadline.timeout),
            None if is_paused && now - paused_since >= *idle => return Err(TimeoutCause::Client),
            None if has_progressed || is_paused => now + deadline.timeout,
            None => expires_at,
        };
        if expires_at <= now {
            return Err(TimeoutCause::Endpoint);
        }
    }
}

/// Reads the whole, short body of an upgrade request. The client may pause for up to `idle`.
pub(super) async fn read_whole(
    mut body: ProxyBody, idle: Duration,
) -> Result<ProxyBody, RequestError> {
    let mut bytes = Vec::new();
    loop {
        let next = timeout(idle, poll_fn(|cx| body.poll_part(cx))).await;
        match next.map_err(|_| RequestError::Rejected(PAUSED_TOO_LONG))? {
            Some(Ok(Part::Data(data))) => bytes.extend_from_slice(&data),
            Some(Ok(Part::Trailers(_))) | None => return Ok(ProxyBody::from_bytes(bytes)),
            Some(Err(reason)) => return Err(RequestError::BadRequest(reason.to_string())),
        }
    }
}
#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::sleep;

    use super::*;

    /// Simulates a request that uploads one part per second for `upload` seconds, and gets its
    /// response `answer` seconds after the body ends. Returns the elapsed seconds and whether it
    /// finished in time.
    async fn simulate_request(upload: u64, ends: bool, answer: u64) -> (u64, bool) {
        let (began, allowed) = (Instant::now(), Duration::from_secs(10));
        let limit = AttemptDeadline::new(began + allowed, allowed);
        let activity = ActivityCounter::default();
        let sending = async {
            for _ in 0..upload {
                sleep(Duration::from_secs(1)).await;
                activity.add(1);
            }
            if !ends {
                std::future::pending::<()>().await;
            }
            activity.mark_sent();
            sleep(Duration::from_secs(answer)).await;
        };
        let upload = Upload {
            activity: activity.clone(),
            idle: Duration::from_secs(3600),
            expects_continue: false,
        };
        let sent = within_deadline(std::pin::pin!(sending), limit, Some(upload)).await;
        (began.elapsed().as_secs(), sent.is_ok())
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_may_pause_for_the_idle_timeout() {
        let cases = [
            (800, false, TimeoutCause::Client, 800..=820),
            (4, false, TimeoutCause::Client, 4..=5),
            (800, true, TimeoutCause::Endpoint, 10..=10),
        ];
        for (idle, expects_continue, late, seconds) in cases {
            let (began, allowed, activity) =
                (Instant::now(), Duration::from_secs(10), ActivityCounter::default());
            activity.set_awaits_client(true);
            let upload = Upload { activity, idle: Duration::from_secs(idle), expects_continue };
            let never = std::pin::pin!(std::future::pending::<()>());
            assert_eq!(
                within_deadline(
                    never,
                    AttemptDeadline::new(began + allowed, allowed),
                    Some(upload)
                )
                .await,
                Err(late)
            );
            assert!(seconds.contains(&began.elapsed().as_secs()), "{idle}: {:?}", began.elapsed());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn response_timeout_starts_after_upload() {
        assert_eq!(simulate_request(3, true, 5).await, (8, true), "within the original timeout");
        assert_eq!(simulate_request(60, true, 5).await, (65, true), "the upload makes progress");
        assert_eq!(
            simulate_request(60, true, 11).await,
            (70, false),
            "the timeout applies after the upload"
        );
        assert_eq!(simulate_request(0, false, 0).await, (10, false), "no progress");
        let (ended, in_time) = simulate_request(25, false, 0).await;
        assert!(!in_time && (35..=45).contains(&ended), "the upload stalls: {ended}");
    }
}

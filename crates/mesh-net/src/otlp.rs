//! Exports telemetry to a collector with OTLP over HTTP and protobuf.
//!
//! Producers add items to a bounded queue with `try_send` and never wait. If the queue is full
//! because the collector is slow or unreachable, the item is dropped, and the producer must count
//! that.

mod response;

use std::mem;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use response::PartialSuccess;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, RootCertStore};
use tokio::sync::mpsc::error::TryRecvError;
use tokio::sync::{OnceCell, mpsc};
use tokio::time::{Instant, sleep, timeout_at};

use crate::files::{FileError, read_bounded};
use crate::limits::otlp::{
    ANSWER_BYTES_MAX, AUTHORITIES_BYTES_MAX, BATCH_MAX, BATCH_WAIT, FINAL_FLUSH_TIMEOUT,
    HEADERS_BYTES_MAX, PAUSE, PAUSE_MAX, POLL_EVERY, TRIES, WARN_EVERY,
};
use crate::log_throttle::LogThrottle;
use crate::telemetry::Chain;

/// The path for spans, relative to the collector's URL.
pub const TRACES: &str = "/v1/traces";
/// The path for log records, relative to the collector's URL.
pub const LOGS: &str = "/v1/logs";

/// A collector's configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Collector {
    /// The base URL without the signal's path, such as `http://127.0.0.1:4318`.
    pub url: String,
    /// A file of extra request headers, one `name: value` per line, which may contain secrets. It
    /// is read for each batch, so changes take effect immediately.
    pub headers: Option<PathBuf>,
    /// The CA certificates used to verify an HTTPS collector.
    pub ca_bundle: PathBuf,
    /// The timeout for one export request.
    pub timeout: Duration,
}

impl Collector {
    /// Returns whether `url` is a valid collector URL.
    pub fn is_url(url: &str) -> bool {
        let uri: Option<http::Uri> = url.parse().ok();
        let known = |scheme: Option<&str>| matches!(scheme, Some("http" | "https"));
        uri.is_some_and(|uri| {
            known(uri.scheme_str())
                && uri.query().is_none()
                && uri.authority().is_some_and(|at| !at.as_str().contains('@'))
        })
    }
}

/// An error exporting a batch.
#[derive(Debug, thiserror::Error)]
pub enum OtlpError {
    /// A required file cannot be read.
    #[error("cannot read a file named in the OTLP settings")]
    File(#[from] FileError),
    /// The headers file has an invalid line.
    #[error("line {line} of {} is not a header, expected the form authorization: Bearer ...", path.display())]
    Header {
        /// The file's path.
        path: PathBuf,
        /// The line number, starting at 1.
        line: usize,
    },
    /// The CA bundle contains no usable certificate.
    #[error("{} holds no CA certificate", .0.display())]
    Authorities(PathBuf),
    /// TLS cannot be set up.
    #[error("cannot set up TLS")]
    Tls(#[source] rustls::Error),
    /// The collector is unreachable or did not respond.
    #[error("the collector did not respond")]
    Unanswered(#[source] reqwest::Error),
    /// The collector rejected the whole batch.
    #[error("the collector responded with {status}, expected 200")]
    Refused {
        /// The response status.
        status: StatusCode,
        /// The delay requested by `Retry-After`.
        wait: Option<Duration>,
    },
}

impl OtlpError {
    /// Returns whether the batch may be retried (OTLP, "Failures").
    pub fn may_pass(&self) -> bool {
        match self {
            Self::Refused { status, .. } => matches!(status.as_u16(), 429 | 502..=504),
            Self::Unanswered(_) => true,
            Self::File(_) | Self::Header { .. } | Self::Authorities(_) | Self::Tls(_) => false,
        }
    }
}

/// Fills a batch from `items`. It polls periodically, because a wakeup per item would cost more
/// than the item itself and take that time from request handling on the same core.
async fn fill_batch<T>(items: &mut mpsc::Receiver<T>, batch: &mut Vec<T>) {
    let deadline = Instant::now() + BATCH_WAIT;
    loop {
        while batch.len() < BATCH_MAX {
            match items.try_recv() {
                Ok(item) => batch.push(item),
                Err(TryRecvError::Empty) => break,
                Err(TryRecvError::Disconnected) => return,
            }
        }
        if batch.len() >= BATCH_MAX || Instant::now() >= deadline {
            return;
        }
        sleep(POLL_EVERY).await;
    }
}

/// Exports batches to one collector.
#[derive(Debug)]
pub struct Exporter {
    collector: Collector,
    client: OnceCell<reqwest::Client>,
    /// Limits the log lines about partial successes.
    warnings: LogThrottle,
}

impl Exporter {
    /// Creates an exporter for `collector`. No file is read and no connection is opened until there
    /// is something to send.
    pub fn new(collector: Collector) -> Self {
        Self { collector, client: OnceCell::new(), warnings: LogThrottle::new(1, WARN_EVERY) }
    }

    /// Exports `items` to `path` in batches, until `stop` completes or all senders are dropped.
    /// `encode` builds the export request, and `on_dropped` is called with the number of items that were
    /// not delivered.
    pub async fn run<T>(
        &self, path: &str, mut items: mpsc::Receiver<T>, encode: impl Fn(Vec<T>) -> Vec<u8>,
        on_dropped: impl Fn(usize), stop: impl Future<Output = ()>,
    ) {
        let (mut batch, mut in_flight) = (Vec::new(), None);
        tokio::select! {
            () = self.export_loop(path, (&mut items, &mut batch, &mut in_flight), &encode, &on_dropped) => return,
            () = stop => {}
        }
        // Flush the remaining items with a single attempt and a short deadline.
        while let Ok(item) = items.try_recv() {
            batch.push(item);
        }
        let rest = (!batch.is_empty()).then(|| (batch.len(), Bytes::from(encode(batch))));
        let deadline = Instant::now() + FINAL_FLUSH_TIMEOUT;
        for (count, body) in in_flight.into_iter().chain(rest) {
            match timeout_at(deadline, self.send(path, body)).await {
                Ok(Ok(0)) => {}
                Ok(Ok(rejected)) => on_dropped(rejected.min(count)),
                Ok(Err(_)) | Err(_) => on_dropped(count),
            }
        }
    }

    async fn export_loop<T>(
        &self, path: &str,
        (items, batch, in_flight): (
            &mut mpsc::Receiver<T>,
            &mut Vec<T>,
            &mut Option<(usize, Bytes)>,
        ),
        encode: &impl Fn(Vec<T>) -> Vec<u8>, on_dropped: &impl Fn(usize),
    ) {
        let mut is_healthy = true;
        while let Some(first) = items.recv().await {
            batch.push(first);
            fill_batch(items, batch).await;
            let count = batch.len();
            let body = Bytes::from(encode(mem::take(batch)));
            *in_flight = Some((count, body.clone()));
            let sent = self.export(path, body).await;
            *in_flight = None;
            match &sent {
                Ok(_) if is_healthy => {}
                Ok(_) => tracing::info!(path, "the collector is accepting telemetry again"),
                Err(_) if !is_healthy => on_dropped(count),
                Err(error) => {
                    tracing::warn!(path, error = %Chain(error), "telemetry export failed, dropping data");
                    on_dropped(count);
                }
            }
            if let Ok(rejected @ 1..) = sent {
                on_dropped(rejected.min(count));
            }
            is_healthy = sent.is_ok();
        }
    }

    /// Sends one batch, retrying on retryable errors.
    ///
    /// # Errors
    /// Returns the `OtlpError` of the last attempt.
    pub async fn deliver(&self, path: &str, body: Bytes) -> Result<(), OtlpError> {
        self.export(path, body).await.map(drop)
    }

    /// Like `deliver`, but returns how many items the collector rejected from a partially accepted
    /// batch. Those must not be retried (OTLP, "Partial Success").
    ///
    /// # Errors
    /// Returns the `OtlpError` of the last attempt.
    pub async fn export(&self, path: &str, body: Bytes) -> Result<usize, OtlpError> {
        let mut backoff = PAUSE;
        for _ in 1..TRIES {
            match self.send(path, body.clone()).await {
                Err(error) if error.may_pass() => {
                    let retry_after =
                        if let OtlpError::Refused { wait, .. } = error { wait } else { None };
                    sleep(retry_delay(backoff, retry_after, random_fraction())).await;
                    backoff *= 2;
                }
                outcome => return outcome,
            }
        }
        self.send(path, body).await
    }

    /// Makes one attempt. Returns the number of rejected items.
    async fn send(&self, path: &str, body: Bytes) -> Result<usize, OtlpError> {
        let client = self.client.get_or_try_init(|| async { client(&self.collector) }).await?;
        let url = format!("{}{path}", self.collector.url.trim_end_matches('/'));
        let headers = self.collector.headers.as_deref().map(headers).transpose()?;
        let request = client
            .post(url)
            .timeout(self.collector.timeout)
            .headers(headers.unwrap_or_default())
            .header(CONTENT_TYPE, "application/x-protobuf")
            .body(body);
        let mut response = request.send().await.map_err(OtlpError::Unanswered)?;
        let status = response.status();
        if !status.is_success() {
            let wait = response::retry_after(response.headers(), SystemTime::now());
            return Err(OtlpError::Refused { status, wait });
        }
        let mut body = Vec::new();
        while let Some(part) = response.chunk().await.map_err(OtlpError::Unanswered)? {
            if body.len() + part.len() > ANSWER_BYTES_MAX {
                break;
            }
            body.extend_from_slice(&part);
        }
        let Some(partial) = PartialSuccess::from_body(&body) else { return Ok(0) };
        self.warn(path, &partial);
        Ok(partial.rejected())
    }

    /// Logs a partial success, at most once per `WARN_EVERY`.
    fn warn(&self, path: &str, partial: &PartialSuccess) {
        if self.warnings.allow().is_none() {
            return;
        }
        let (rejected, reason) = (partial.rejected(), partial.reason());
        match rejected {
            0 => tracing::warn!(path, reason, "the collector accepted a batch with a warning"),
            _ => tracing::warn!(path, rejected, reason, "the collector rejected items of a batch"),
        }
    }
}

/// The delay before a retry: 0.5 to 1.5 times `backoff`, and no less than the collector `retry_after` for.
/// `jitter`, from 0 to 1, is added to that as well, or all agents would return at the same instant.
fn retry_delay(backoff: Duration, retry_after: Option<Duration>, jitter: f64) -> Duration {
    retry_after.unwrap_or_default().min(PAUSE_MAX).max(backoff / 2) + backoff.mul_f64(jitter)
}

/// A random number from 0 to 1.
fn random_fraction() -> f64 {
    let mut bytes = [0; 2];
    aws_lc_rs::rand::fill(&mut bytes)
        .map_or(0.5, |()| f64::from(u16::from_le_bytes(bytes)) / f64::from(u16::MAX))
}

fn client(collector: &Collector) -> Result<reqwest::Client, OtlpError> {
    let mut roots = RootCertStore::empty();
    if collector.url.starts_with("https:") {
        let pem = read_bounded(&collector.ca_bundle, AUTHORITIES_BYTES_MAX)?;
        // A system bundle may contain a few certificates that cannot be parsed.
        roots.add_parsable_certificates(CertificateDer::pem_slice_iter(&pem).flatten());
        if roots.is_empty() {
            return Err(OtlpError::Authorities(collector.ca_bundle.clone()));
        }
    }
    let tls = ClientConfig::builder_with_provider(crate::provider())
        .with_safe_default_protocol_versions()
        .map_err(OtlpError::Tls)?
        .with_root_certificates(roots)
        .with_no_client_auth();
    reqwest::Client::builder()
        .tls_backend_preconfigured(tls)
        .no_proxy()
        .redirect(reqwest::redirect::Policy::none())
        .referer(false)
        .build()
        .map_err(OtlpError::Unanswered)
}

/// Parses the headers file at `path`.
fn headers(path: &Path) -> Result<HeaderMap, OtlpError> {
    let text = read_bounded(path, HEADERS_BYTES_MAX)?;
    let mut headers = HeaderMap::new();
    for (text, line) in text.split(|byte| *byte == b'\n').zip(1..) {
        let text = text.trim_ascii();
        if text.is_empty() || text.starts_with(b"#") {
            continue;
        }
        let invalid_header = || OtlpError::Header { path: path.to_owned(), line };
        let at = text.iter().position(|byte| *byte == b':').ok_or_else(invalid_header)?;
        let (name, value) = (text[..at].trim_ascii(), text[at + 1..].trim_ascii());
        let name = HeaderName::from_bytes(name).map_err(|_| invalid_header())?;
        let mut value = HeaderValue::from_bytes(value).map_err(|_| invalid_header())?;
        value.set_sensitive(true);
        headers.append(name, value);
    }
    Ok(headers)
}

#[cfg(test)]
mod tests;

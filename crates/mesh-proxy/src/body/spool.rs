//! Holds a body between a slow client and its application: in memory, and beyond that in a file.
//!
//! Bytes in memory are always older than those in the file. The file has no name, so it ends with
//! its spool or its process.

use std::fmt;
use std::fs::File;
use std::future::poll_fn;
use std::io;
use std::os::unix::fs::FileExt;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::{Stream, stream};
use mesh_http::message::{Body, Part};
use mesh_sys::sync::Unpoisoned;
use rustix::fs::{Mode, OFlags};
use tokio::sync::Notify;
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::spool_budget::{ClientShare, Lease, Resource};
use super::{BodySource, ProxyBody};
use crate::error::BodyError;

const MEMORY_PER_BODY: usize = 128 << 10;
const READ_BYTES: u64 = 128 << 10;
/// How far a response may be ahead of its client.
const RESPONSE_FILE_BYTES_MAX: u64 = 1 << 30;
/// Unlike `/tmp`, it is on a disk. The unit has a private one.
const DIRECTORY: &str = "/var/tmp";

/// Why a request's body was not read.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SpoolError {
    #[error("the client has used its share of the gateway's buffers")]
    Full,
    #[error("cannot buffer a body in {DIRECTORY}: {0}")]
    Disk(#[from] io::Error),
    #[error("the client has paused")]
    Paused,
    #[error(transparent)]
    Source(#[from] BodyError),
}

struct Spool {
    share: ClientShare,
    state: Mutex<SpoolState>,
    /// Tells the reader that there is more.
    filled: Notify,
    /// Tells the writer that there is less.
    emptied: Notify,
}

struct SpoolState {
    memory: BytesMut,
    memory_lease: Lease,
    file: Option<Arc<SpoolFile>>,
    written: u64,
    read: u64,
    /// What follows the data, once the source has ended.
    end: Option<Result<Option<Part>, BodyError>>,
}

struct SpoolFile {
    file: File,
    bytes: Mutex<Lease>,
    _count: Lease,
}

/// The reading end of a spool.
pub(super) struct SpoolReader {
    parts: Pin<Box<dyn Stream<Item = Result<Part, BodyError>> + Send + Sync>>,
    /// The bytes that are left, if the whole body is in the spool.
    pub(super) remaining: Option<u64>,
    pub(super) has_ended: bool,
}

/// Reads all of `body`, whose client may pause for up to `idle`. Its trailers are dropped, because
/// the result has a length.
pub(crate) async fn read_all(
    mut body: ProxyBody, share: ClientShare, idle: Duration,
) -> Result<ProxyBody, SpoolError> {
    let (spool, mut length) = (Spool::new(share), 0);
    loop {
        let next = timeout(idle, poll_fn(|cx| body.poll_part(cx))).await;
        let Some(Part::Data(data)) = next.map_err(|_| SpoolError::Paused)?.transpose()? else {
            break;
        };
        length += data.len() as u64;
        spool.push(&data, u64::MAX).await?;
    }
    spool.finish(Ok(None));
    Ok(spool.into_body(Some(length), CancellationToken::new()))
}

/// Returns a body that passes on `body` as it arrives, and the work that reads ahead of its client.
/// Without room, that work waits for the client.
pub(crate) fn read_ahead(
    body: ProxyBody, share: ClientShare,
) -> (ProxyBody, impl Future<Output = ()> + Send + 'static) {
    let (spool, dropped) = (Spool::new(share), CancellationToken::new());
    let reader = Arc::clone(&spool).into_body(None, dropped.clone());
    (reader, async move {
        if let Some(end) = dropped.run_until_cancelled(spool.fill_from(body)).await {
            spool.finish(end);
        }
    })
}

impl Spool {
    fn new(share: ClientShare) -> Arc<Self> {
        let state = Mutex::new(SpoolState {
            memory: BytesMut::new(),
            memory_lease: share.lease(Resource::Memory),
            file: None,
            written: 0,
            read: 0,
            end: None,
        });
        Arc::new(Self { share, state, filled: Notify::new(), emptied: Notify::new() })
    }

    async fn fill_from(&self, mut body: ProxyBody) -> Result<Option<Part>, BodyError> {
        loop {
            let data = match poll_fn(|cx| body.poll_part(cx)).await.transpose()? {
                Some(Part::Data(data)) => data,
                last => return Ok(last),
            };
            if self.push(&data, RESPONSE_FILE_BYTES_MAX).await.is_err() {
                while !self.state.lock().unpoisoned().is_drained() {
                    self.emptied.notified().await;
                }
                // One part is what a response holds without a spool too.
                self.state.lock().unpoisoned().memory.extend_from_slice(&data);
                self.filled.notify_one();
            }
        }
    }

    async fn push(&self, data: &Bytes, file_bytes_max: u64) -> Result<(), SpoolError> {
        let (file, offset) = {
            let state = &mut *self.state.lock().unpoisoned();
            if state.is_drained() {
                (state.file, state.written, state.read) = (None, 0, 0);
            }
            let fits =
                state.memory.is_empty() || state.memory.len() + data.len() <= MEMORY_PER_BODY;
            if state.file.is_none() && fits && state.memory_lease.grow(data.len() as u64, u64::MAX)
            {
                state.memory.extend_from_slice(data);
                self.filled.notify_one();
                return Ok(());
            }
            (state.file.clone(), state.written)
        };
        let end = offset + data.len() as u64;
        if end > file_bytes_max {
            return Err(SpoolError::Full);
        }
        let (share, data) = (self.share.clone(), data.clone());
        let written = spawn_blocking(move || {
            let file = file.map_or_else(|| SpoolFile::create(&share), Ok)?;
            file.write(&data, offset).map(|()| file)
        });
        let file = written.await.map_err(io::Error::other)?.inspect_err(report)?;
        let state = &mut *self.state.lock().unpoisoned();
        (state.file, state.written) = (Some(file), end);
        self.filled.notify_one();
        Ok(())
    }

    fn finish(&self, end: Result<Option<Part>, BodyError>) {
        let state = &mut *self.state.lock().unpoisoned();
        if end.as_ref().is_err_and(ProxyBody::is_withdrawn) {
            (state.memory, state.read) = (BytesMut::new(), state.written);
        }
        state.end = Some(end);
        self.filled.notify_one();
    }

    async fn next_part(&self) -> Result<Option<Part>, BodyError> {
        loop {
            let stored = {
                let state = &mut *self.state.lock().unpoisoned();
                self.emptied.notify_one();
                if !state.memory.is_empty() {
                    state.memory_lease = self.share.lease(Resource::Memory);
                    return Ok(Some(Part::Data(std::mem::take(&mut state.memory).freeze())));
                }
                if state.is_drained()
                    && let Some(end) = &mut state.end
                {
                    return std::mem::replace(end, Ok(None));
                }
                let (offset, length) = (state.read, READ_BYTES.min(state.written - state.read));
                state.read += length;
                state.file.clone().filter(|_| length > 0).map(|file| (file, offset, length))
            };
            let Some((file, offset, length)) = stored else {
                self.filled.notified().await;
                continue;
            };
            let read = spawn_blocking(move || {
                let mut data = vec![0; length as usize];
                file.file.read_exact_at(&mut data, offset).map(|()| Part::Data(data.into()))
            });
            let read = read.await.map_err(io::Error::other).and_then(|read| read);
            return read.map(Some).map_err(|error| BodyError::Spool(error.kind()));
        }
    }

    /// `dropped` is cancelled when the body is dropped.
    fn into_body(self: Arc<Self>, remaining: Option<u64>, dropped: CancellationToken) -> ProxyBody {
        let parts = stream::unfold((self, dropped.drop_guard()), |(spool, guard)| async move {
            Some((spool.next_part().await.transpose()?, (spool, guard)))
        });
        let has_ended = remaining == Some(0);
        ProxyBody::new(BodySource::Spool(SpoolReader {
            parts: Box::pin(parts),
            remaining,
            has_ended,
        }))
    }
}

fn report(error: &SpoolError) {
    static THROTTLE: mesh_net::log_throttle::LogThrottle =
        mesh_net::log_throttle::LogThrottle::per_minute(1);
    if matches!(error, SpoolError::Disk(_)) && THROTTLE.allow().is_some() {
        tracing::error!("{error}; large uploads to sites with buffer_requests fail");
    }
}

impl SpoolState {
    fn is_drained(&self) -> bool {
        self.memory.is_empty() && self.read == self.written
    }
}

impl SpoolFile {
    fn create(share: &ClientShare) -> Result<Arc<Self>, SpoolError> {
        let mut count = share.lease(Resource::Files);
        if !count.grow(1, u64::MAX) {
            return Err(SpoolError::Full);
        }
        let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
        let file = rustix::fs::open(DIRECTORY, flags, Mode::RUSR).map_err(io::Error::from)?.into();
        Ok(Arc::new(Self { file, bytes: Mutex::new(share.lease(Resource::Disk)), _count: count }))
    }

    fn write(&self, data: &[u8], offset: u64) -> Result<(), SpoolError> {
        let disk = rustix::fs::fstatvfs(&self.file).map_err(io::Error::from)?;
        let free = disk.f_bavail.saturating_mul(disk.f_frsize);
        if !self.bytes.lock().unpoisoned().grow(data.len() as u64, free) {
            return Err(SpoolError::Full);
        }
        Ok(self.file.write_all_at(data, offset)?)
    }
}

impl SpoolReader {
    pub(super) fn poll_part(
        &mut self, cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Part, BodyError>>> {
        if self.has_ended {
            return Poll::Ready(None);
        }
        let part = ready!(self.parts.as_mut().poll_next(cx));
        if let (Some(remaining), Some(Ok(Part::Data(data)))) = (&mut self.remaining, &part) {
            *remaining = remaining.saturating_sub(data.len() as u64);
        }
        self.has_ended =
            self.remaining == Some(0) || matches!(part, None | Some(Ok(Part::Trailers(_))));
        Poll::Ready(part)
    }
}

impl fmt::Debug for SpoolReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SpoolReader").field("remaining", &self.remaining).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use super::*;
    use crate::body::spool_budget::SpoolBudget;

    fn share() -> ClientShare {
        Arc::<SpoolBudget>::default().share_of([127, 0, 0, 1].into())
    }

    /// Returns a body that has parts of these `sizes`, and all of its bytes.
    fn source(sizes: &[usize]) -> (ProxyBody, Vec<u8>) {
        let all = Vec::from_iter((0..sizes.iter().sum::<usize>()).map(|at| (at % 251) as u8));
        let mut rest = Bytes::from(all.clone());
        let parts = Vec::from_iter(sizes.iter().map(|size| Ok(Part::Data(rest.split_to(*size)))));
        let parts = Box::pin(stream::iter(parts));
        let reader = SpoolReader { parts, remaining: None, has_ended: false };
        (ProxyBody::new(BodySource::Spool(reader)), all)
    }

    async fn collect(mut body: ProxyBody) -> Vec<u8> {
        let mut all = Vec::new();
        while let Some(part) = poll_fn(|cx| body.poll_part(cx)).await {
            let Part::Data(data) = part.unwrap() else { panic!() };
            all.extend_from_slice(&data);
            tokio::task::yield_now().await;
        }
        all
    }

    #[tokio::test]
    async fn bytes_keep_their_order_through_memory_and_files() {
        for seed in 0..40_usize {
            let size = |at: usize| 1 + (seed * 31 + at).pow(3) % [9, 70_000, 300_000][at % 3];
            let sizes = Vec::from_iter((0..seed).map(size));
            let (body, expected) = source(&sizes);
            let whole = read_all(body, share(), Duration::from_secs(60)).await.unwrap();
            assert_eq!(whole.length(), Some(expected.len() as u64));
            assert!(collect(whole).await == expected, "request {seed}");

            let (ahead, work) = read_ahead(source(&sizes).0, share());
            assert!(tokio::join!(collect(ahead), work).0 == expected, "response {seed}");
        }
    }

    #[tokio::test]
    async fn without_room_a_request_fails_and_a_response_waits() {
        let (share, sizes) = (share(), [100_000; 9]);
        let mut leases = [Resource::Memory, Resource::Files].map(|kind| share.lease(kind));
        for (lease, step) in leases.iter_mut().zip([1 << 10, 1]) {
            while lease.grow(step, u64::MAX) {}
        }
        let (body, expected) = source(&sizes);
        let refused = read_all(body, share.clone(), Duration::from_secs(60)).await;
        assert!(matches!(refused, Err(SpoolError::Full)));
        let (ahead, work) = read_ahead(source(&sizes).0, share);
        assert!(tokio::join!(collect(ahead), work).0 == expected);
    }
}

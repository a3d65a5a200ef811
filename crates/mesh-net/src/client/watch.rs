//! Blocking queries: repeats a read whenever its result may have changed.

use std::future::Future;
use std::time::Duration;

use futures_util::Stream;
use mesh_core::revision::Revision;
use tokio::time::Instant;

use super::{Client, ClientError, Consistency, ReadOptions, Response, Wait};
use crate::limits::client::{ERROR_PAUSE_MAX, POLL_PAUSE};

/// Yields the current value, and again each time it may have changed.
///
/// Follows the rules of Consul's blocking queries: each poll carries the revision of the last
/// response. If the revision goes backwards, because the mesh was restored or another server lags,
/// the next poll starts over without one.
#[derive(Debug)]
pub struct Watch<F> {
    client: Client,
    read: F,
    consistency: Consistency,
    wait: Duration,
    last_revision: Revision,
    errors: u32,
}

impl Client {
    /// Watches what `read` reads; each poll waits for at most `wait`.
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # use mesh_net::client::{Client, ClientError, Consistency};
    /// # async fn example(client: Client) -> Result<(), ClientError> {
    /// let minute = Duration::from_secs(60);
    /// let mut nodes = client.watch(Consistency::Default, minute, async |client: Client, options| {
    ///     client.nodes(options).await
    /// });
    /// loop {
    ///     println!("{} nodes", nodes.next().await?.value.len());
    /// }
    /// # }
    /// ```
    pub fn watch<T, F, Fut>(&self, consistency: Consistency, wait: Duration, read: F) -> Watch<F>
    where
        F: FnMut(Client, ReadOptions) -> Fut,
        Fut: Future<Output = Result<Response<T>, ClientError>>,
    {
        let (client, last_revision) = (self.clone(), Revision::ZERO);
        Watch { client, read, consistency, wait, last_revision, errors: 0 }
    }
}

impl<F> Watch<F> {
    /// Returns the revision of the last response, or `Revision::ZERO` before the first one and
    /// after the revision went backwards.
    pub fn revision(&self) -> Revision {
        self.last_revision
    }

    /// Waits for the next response whose revision differs from the previous one.
    ///
    /// Cancel safe: a dropped poll is repeated.
    ///
    /// # Errors
    /// Returns the read's errors. The watch can continue after an error, and backs off after
    /// repeated ones.
    pub async fn next<T, Fut>(&mut self) -> Result<Response<T>, ClientError>
    where
        F: FnMut(Client, ReadOptions) -> Fut,
        Fut: Future<Output = Result<Response<T>, ClientError>>,
    {
        if self.errors > 0 {
            let pause = POLL_PAUSE * (1 << self.errors.min(8));
            tokio::time::sleep(pause.min(ERROR_PAUSE_MAX)).await;
        }
        loop {
            let wait = (self.last_revision > Revision::ZERO)
                .then_some(Wait { index: self.last_revision, wait: self.wait });
            let options = ReadOptions { consistency: self.consistency, wait };
            let started = Instant::now();
            let response = match (self.read)(self.client.clone(), options).await {
                Ok(response) => response,
                Err(error) => {
                    self.errors = self.errors.saturating_add(1);
                    return Err(error);
                }
            };
            self.errors = 0;
            if wait.is_some() && response.revision == self.last_revision {
                tokio::time::sleep_until(started + POLL_PAUSE).await;
                continue;
            }
            let backwards = response.revision < self.last_revision;
            self.last_revision = if backwards { Revision::ZERO } else { response.revision };
            return Ok(response);
        }
    }

    /// Converts the watch into an endless stream of responses.
    pub fn into_stream<T, Fut>(self) -> impl Stream<Item = Result<Response<T>, ClientError>>
    where
        F: FnMut(Client, ReadOptions) -> Fut,
        Fut: Future<Output = Result<Response<T>, ClientError>>,
    {
        futures_util::stream::unfold(self, async |mut watch| Some((watch.next().await, watch)))
    }
}

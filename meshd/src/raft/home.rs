//! [`Home`]: the thread that Raft has for itself (ADR 0023).
//!
//! The steps of a write follow each other, so a second thread could only be woken for nothing. And
//! here no heartbeat waits behind the handshakes of a thousand agents.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use mesh_core::command::CommandKind;
use mesh_core::name::ServerName;
use openraft::EntryPayload;
use openraft::alias::EntryOf;
use tokio::net::TcpListener;
use tokio::runtime::{Builder, Handle, Runtime, RuntimeFlavor};
use tokio_util::task::AbortOnDropHandle;

use super::node::Node;
use super::parts::{OpenError, Parts, Start};
use super::service::AppHandler;
use super::types::{Request, TypeConfig};

/// See the module. All that runs here ends when it is dropped: [`Node::shutdown`] comes first.
#[derive(Debug)]
pub(crate) struct Home {
    handle: Handle,
    /// `None` only while it is dropped.
    runtime: Option<Runtime>,
}

impl Home {
    /// Starts the thread.
    ///
    /// # Errors
    /// [`OpenError::Raft`] if the system gives none.
    pub(crate) fn new() -> Result<Self, OpenError> {
        // of the kind that can hand its tasks to another thread, which `aside` needs
        let mut builder = Builder::new_multi_thread();
        let runtime = builder.worker_threads(1).thread_name("raft").enable_all().build();
        let runtime = runtime.map_err(failed)?;
        Ok(Self { handle: runtime.handle().clone(), runtime: Some(runtime) })
    }

    /// For who wants to know whether it still runs tasks.
    pub(crate) fn handle(&self) -> &Handle {
        &self.handle
    }

    /// [`Node::open`], with the node's tasks and connections here.
    ///
    /// # Errors
    /// As [`Node::open`].
    pub(crate) async fn open(&self, start: Start, mut parts: Parts) -> Result<Node, OpenError> {
        let open = async move {
            // a socket is watched by the runtime that it was made in
            let listener = parts.listener.into_std().and_then(TcpListener::from_std);
            parts.listener = listener.map_err(failed)?;
            Node::open(start, parts).await
        };
        AbortOnDropHandle::new(self.handle.spawn(open)).await.map_err(|e| failed(e.into()))?
    }
}

impl Drop for Home {
    fn drop(&mut self) {
        // no task may wait for threads, and this is dropped by one
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

fn failed(error: io::Error) -> OpenError {
    OpenError::Raft(error.to_string())
}

/// Does `work`; if that `is_long`, the other tasks of this thread go on by another meanwhile.
pub(super) fn aside<T>(is_long: bool, work: impl FnOnce() -> T) -> T {
    let can_hand_over = |here: Handle| here.runtime_flavor() == RuntimeFlavor::MultiThread;
    match is_long && Handle::try_current().is_ok_and(can_hand_over) {
        true => tokio::task::block_in_place(work),
        false => work(),
    }
}

/// Whether one of `entries` may be of megabytes, and so takes long to encode.
pub(super) fn are_large(entries: &[EntryOf<TypeConfig>]) -> bool {
    entries.iter().any(|entry| match &entry.payload {
        EntryPayload::Normal(Request(command)) => {
            matches!(
                command.kind.asked().0,
                CommandKind::ApplyPolicy1(_) | CommandKind::Restore1(_)
            )
        }
        EntryPayload::Blank | EntryPayload::Membership(_) => false,
    })
}

/// Answers the calls that are not Raft's own where it was made, and so takes none of Raft's time.
pub(super) struct Away(Arc<dyn AppHandler>, Handle);

impl Away {
    pub(super) fn new(app: Arc<dyn AppHandler>) -> Self {
        Self(app, Handle::current())
    }
}

impl AppHandler for Away {
    fn call<'a>(
        &'a self, from: ServerName, name: &'a str, body: Bytes,
    ) -> BoxFuture<'a, Result<Bytes, String>> {
        let (app, name) = (Arc::clone(&self.0), name.to_owned());
        let call = self.1.spawn(async move { app.call(from, &name, body).await });
        let call = AbortOnDropHandle::new(call);
        Box::pin(async move { call.await.map_err(|error| error.to_string())? })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use std::sync::mpsc;
    use std::thread;
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn long_work_holds_up_no_other_task() {
        let home = Home::new().unwrap();
        let long = home.handle.spawn(async {
            let (beat, beaten) = mpsc::channel();
            let _heart = AbortOnDropHandle::new(tokio::spawn(async move { beat.send(()) }));
            aside(true, || beaten.recv_timeout(Duration::from_secs(30)))
        });
        assert_eq!(long.await.unwrap(), Ok(()));
    }

    /// Answers with the thread that it runs on.
    struct Where;

    fn thread() -> Bytes {
        format!("{:?}", thread::current().id()).into()
    }

    impl AppHandler for Where {
        fn call<'a>(
            &'a self, _: ServerName, _: &'a str, _: Bytes,
        ) -> BoxFuture<'a, Result<Bytes, String>> {
            Box::pin(async { Ok(thread()) })
        }
    }

    #[tokio::test]
    async fn calls_of_others_are_answered_elsewhere() {
        let (home, away) = (Home::new().unwrap(), Away::new(Arc::new(Where)));
        let call = async move { away.call("s1".parse().unwrap(), "x", Bytes::new()).await };
        assert_eq!(home.handle.spawn(call).await.unwrap(), Ok(thread()));
    }
}

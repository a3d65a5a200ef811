//! What people ask this agent from afar: servers pass their questions on, and the answers back.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mesh_core::api::HostSockets;
use mesh_core::limits::{
    ANSWER_BYTES_MAX, ANSWER_PIECE_BYTES_MAX, QUESTIONS_PER_NODE_MAX, TAP_SECONDS_MAX,
};
use mesh_core::query::{Ask1, Part, Question, TapFilter, Told1};
use mesh_net::report::Files;
use mesh_net::telemetry::Chain;
use mesh_proxy::Viewer;
use mesh_proxy::attest::Sockets;
use serde::Serialize;
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, timeout};

use crate::admin::Admin;

/// Parts of answers that wait to be sent: what else is to be said goes between them.
const PARTS_WAIT: usize = 4;

/// How often it is told which calls ended, for who looks at them.
const TAP_EVERY: Duration = Duration::from_millis(100);

/// How much longer than somebody waits for it an answer may take.
const GRACE: Duration = Duration::from_secs(1);

/// What questions are answered from.
pub(crate) struct Answers {
    pub(crate) admin: Arc<Admin>,
    pub(crate) viewer: Viewer,
    /// The agent's settings, for people.
    pub(crate) settings: String,
}

/// The questions of one stream that are being answered; they end with it. State kind: *ephemeral*.
pub(super) struct Answering {
    answers: Arc<Answers>,
    tasks: JoinSet<()>,
    under_way: BTreeMap<u64, AbortHandle>,
    parts: mpsc::Receiver<Told1>,
    to: mpsc::Sender<Told1>,
}

/// The way back of one answer.
struct Teller {
    id: u64,
    to: mpsc::Sender<Told1>,
}

impl Answering {
    pub(super) fn new(answers: Arc<Answers>) -> Self {
        let (to, parts) = mpsc::channel(PARTS_WAIT);
        Self { answers, tasks: JoinSet::new(), under_way: BTreeMap::new(), parts, to }
    }

    /// Begins to answer, beside all else.
    pub(super) fn ask(&mut self, ask: Ask1) {
        let Ask1 { id, question, time_ms } = ask;
        if self.under_way.len() >= QUESTIONS_PER_NODE_MAX {
            let why = format!("{QUESTIONS_PER_NODE_MAX} questions are being answered: wait");
            // where there is no room for this either, who asked waits in vain
            let _ = self.to.try_send(Told1 { id, part: Part::Failed(why) });
            return;
        }
        let teller = Teller { id, to: self.to.clone() };
        let limit = Duration::from_millis(time_ms).min(Duration::from_secs(TAP_SECONDS_MAX));
        let answers = Arc::clone(&self.answers);
        let handle = self.tasks.spawn(async move {
            // who asked has given up by then
            let _ = timeout(limit + GRACE, answers.answer(question, limit, &teller)).await;
        });
        self.under_way.insert(id, handle);
    }

    /// Nobody waits for that answer any more.
    pub(super) fn unask(&mut self, id: u64) {
        if let Some(handle) = self.under_way.remove(&id) {
            handle.abort();
        }
    }

    /// The next part of any answer. Cancel safe.
    pub(super) async fn next(&mut self) -> Told1 {
        loop {
            // Cancel safe, both.
            tokio::select! {
                Some(told) = self.parts.recv() => return told,
                Some(_) = self.tasks.join_next() => {
                    self.under_way.retain(|_, handle| !handle.is_finished());
                }
            }
        }
    }
}

impl Answers {
    async fn answer(&self, question: Question, limit: Duration, teller: &Teller) {
        match question {
            Question::Proxy => teller.document(&self.viewer.view()).await,
            Question::Sockets => match tokio::task::spawn_blocking(sockets).await {
                Ok(Ok(sockets)) => teller.document(&sockets).await,
                Ok(Err(why)) => teller.tell(Part::Failed(why)).await,
                // a panic, which has been said
                Err(_) => {}
            },
            Question::Report => teller.document(&self.report().report()).await,
            Question::Slow(filter) => teller.document(&self.viewer.slow(&filter)).await,
            Question::Tap(filter) => self.tap(filter, limit, teller).await,
        }
    }

    /// All that helps to find a fault.
    fn report(&self) -> Files {
        let mut files = Files::new(env!("CARGO_PKG_VERSION"));
        files.text("settings.txt", &self.settings);
        files.json("status.json", &self.admin.board.status());
        files.json("config.json", &*self.admin.live.load());
        files.json("proxy.json", &self.viewer.view());
        let metrics = self
            .admin
            .page("application/openmetrics-text")
            .map(|page| page.body)
            .unwrap_or_default();
        files.text("metrics.txt", &String::from_utf8_lossy(&metrics));
        files
    }

    /// Tells of calls until `limit` is over.
    async fn tap(&self, filter: TapFilter, limit: Duration, teller: &Teller) {
        let (looking, end) = (self.viewer.taps().open(filter), Instant::now() + limit);
        // the first one is empty: it says that calls are seen from now on
        teller.tell(Part::Calls(looking.take())).await;
        while Instant::now() < end {
            tokio::time::sleep(TAP_EVERY).await;
            let caught = looking.take();
            if !caught.calls.is_empty() {
                teller.tell(Part::Calls(caught)).await;
            }
        }
        teller.tell(Part::End).await;
    }
}

/// Blocks the thread.
fn sockets() -> Result<HostSockets, String> {
    let looked = Sockets::open().and_then(|mut sockets| sockets.all());
    looked.map_err(|why| Chain(&why).to_string())
}

impl Teller {
    async fn tell(&self, part: Part) {
        // the stream is over if this fails, and so is this task
        let _ = self.to.send(Told1 { id: self.id, part }).await;
    }

    /// `value` as JSON, in pieces.
    async fn document(&self, value: &impl Serialize) {
        let bytes = match serde_json::to_vec(value) {
            Ok(bytes) if bytes.len() <= ANSWER_BYTES_MAX => bytes,
            Ok(bytes) => {
                let found = bytes.len();
                let why =
                    format!("the answer has {found} bytes, expected at most {ANSWER_BYTES_MAX}");
                return self.tell(Part::Failed(why)).await;
            }
            Err(why) => return self.tell(Part::Failed(why.to_string())).await,
        };
        for piece in bytes.chunks(ANSWER_PIECE_BYTES_MAX) {
            self.tell(Part::Piece(piece.to_vec())).await;
        }
        self.tell(Part::End).await;
    }
}

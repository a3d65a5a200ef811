//! The per-sink task that takes records from the queue, formats them and writes them out.

use std::io::ErrorKind;
use std::mem;
use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::join_all;
use mesh_core::attribute::Attribute;
use mesh_core::name::NodeName;
use mesh_net::otlp::{Exporter, LOGS};
use mesh_net::telemetry::Chain;
use rustix::io::Errno;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use super::entry::{Batch, Entry, Keeps};
use super::format::Format;
use super::frames::{Framer, Frames, Wrap};
use super::limits::{
    FLUSH_WITHIN, GATHER, GATHER_FILE, PAUSE, PAUSE_FULL, RECORDS_MAX, TELL_EVERY,
};
use super::metrics::Counts;
use super::otlp;
use super::output::{LogFile, Output};
use super::queue::Queue;
use super::settings::{Sink, Target};

/// Writes queued records to one sink.
#[derive(Debug)]
pub struct Writer {
    queue: Arc<Queue>,
    way: Way,
    teller: Teller,
}

/// How lines are delivered to the sink.
#[derive(Debug)]
enum Way {
    /// Through the agent's own log.
    Log,
    Framed(Framer, Output),
    /// As OTLP log records.
    Records(NodeName, Format, Box<Exporter>),
}

/// Logs rate-limited warnings about a sink's failures and dropped lines.
#[derive(Debug)]
struct Teller {
    sink: String,
    counts: Counts,
    /// The total number of dropped lines at the last warning.
    told: u64,
    next: Instant,
    failed: Option<String>,
}

/// Runs all writers until `stop` is cancelled, then flushes their queues within a timeout.
pub async fn run(writers: Vec<Writer>, stop: CancellationToken) {
    let late = async {
        stop.cancelled().await;
        sleep(FLUSH_WITHIN).await;
    };
    let all = join_all(writers.into_iter().map(|writer| writer.work(&stop)));
    // Cancel safe: a writer is only cut off here if its sink is not accepting data.
    tokio::select! {
        _ended = all => {}
        () = late => {}
    }
}

impl Way {
    /// Returns the form in which this sink needs its records to be queued.
    fn keeps(&self) -> Keeps {
        match self {
            Self::Framed(Framer { format: Format::Json, wrap: Wrap::Line, .. }, _) => Keeps::Line,
            Self::Framed(Framer { format, .. }, _) | Self::Records(_, format, _)
                if format.names(Attribute::Template) =>
            {
                Keeps::Template
            }
            Self::Framed(Framer { format, .. }, _) | Self::Records(_, format, _)
                if Keeps::DERIVED.into_iter().any(|one| format.names(one)) =>
            {
                Keeps::Derived
            }
            Self::Framed(..) | Self::Log | Self::Records(..) => Keeps::Values,
        }
    }
}

impl Writer {
    pub(super) fn new(sink: &Sink, node: &NodeName, counts: Counts) -> Self {
        let way = |wrap, usual: fn() -> Format, output| {
            let format = sink.format.clone().unwrap_or_else(usual);
            Way::Framed(Framer { format, wrap, node: node.clone() }, output)
        };
        let json = || Format::Json;
        let way = match &sink.to {
            Target::Log => Way::Log,
            Target::Journal => {
                way(Wrap::Journal, Format::usual, Output::Local(JOURNAL.into(), None))
            }
            Target::File(path) => way(Wrap::Line, json, Output::File(LogFile::new(path.clone()))),
            Target::Syslog => way(Wrap::SyslogLocal, json, Output::Local(SYSLOG.into(), None)),
            Target::Local(path) => way(Wrap::SyslogLocal, json, Output::Local(path.clone(), None)),
            Target::Udp(host) => way(Wrap::Syslog, json, Output::Udp(host.clone(), None)),
            Target::Tcp(host) => way(Wrap::SyslogStream, json, Output::Tcp(host.clone(), None)),
            Target::Otlp(collector) => {
                let format = sink.format.clone().unwrap_or_else(Format::usual);
                Way::Records(node.clone(), format, Box::new(Exporter::new(collector.clone())))
            }
        };
        let (sink, next) = (sink.name.clone(), Instant::now());
        let teller = Teller { sink, counts, told: 0, next, failed: None };
        Self { queue: Arc::new(Queue::new(way.keeps())), way, teller }
    }

    /// Returns the queue that this writer drains.
    pub(super) fn queue(&self) -> Arc<Queue> {
        Arc::clone(&self.queue)
    }

    async fn work(mut self, stop: &CancellationToken) {
        let mut batch = Batch::default();
        loop {
            // Cancel safe: `take` loses no records.
            tokio::select! {
                biased;
                () = self.queue.take(&mut batch) => {
                    self.write(&mut batch).await;
                    self.gather(stop).await;
                }
                () = stop.cancelled() => return,
                () = self.teller.due() => {}
            }
            self.teller.tell();
        }
    }

    /// Waits for more lines to accumulate, so that busy workers do not wake this task for each one.
    async fn gather(&self, stop: &CancellationToken) {
        let is_file = matches!(&self.way, Way::Framed(_, output) if output.takes_all());
        // All branches are cancel safe.
        tokio::select! {
            () = sleep(if is_file { GATHER_FILE } else { GATHER }) => {}
            () = self.queue.ripe() => {}
            () = stop.cancelled() => {}
        }
    }

    /// Writes the whole batch and leaves it empty.
    async fn write(&mut self, batch: &mut Batch) {
        let count = batch.len() as u64;
        match &mut self.way {
            Way::Log => {
                // Logging can block if the log's reader is slow.
                let entries = mem::take(batch);
                let said = spawn_blocking(move || entries.entries().for_each(say));
                if said.await.is_ok() {
                    self.teller.counts.written.inc_by(count);
                }
            }
            Way::Framed(framer, output) => {
                let mut frames = framer.frames(batch);
                send(output, &mut frames, &mut self.teller).await;
                batch.reuse(frames.into_text());
            }
            Way::Records(node, format, exporter) => {
                let entries: Vec<_> = batch.entries().collect();
                for some in entries.chunks(RECORDS_MAX) {
                    let body = otlp::request(node, format, some).into();
                    deliver(exporter, body, some.len() as u64, &mut self.teller).await;
                }
                drop(entries);
                batch.clear();
            }
        }
    }
}

/// Writes all of `frames`, retrying indefinitely. If the queue fills up meanwhile, new records are
/// dropped.
async fn send(output: &mut Output, frames: &mut Frames, teller: &mut Teller) {
    let mut counted = 0;
    while !frames.is_done() {
        let sent = told(output.send(frames), teller).await;
        let passed = frames.passed();
        teller.counts.written.inc_by((passed - counted) as u64);
        counted = passed;
        let Err(why) = sent else { continue };
        let pause = match why.kind() {
            // The pipe's reader is only slow, so retry soon.
            ErrorKind::WouldBlock => PAUSE_FULL,
            _ => PAUSE,
        };
        if why.raw_os_error() == Some(Errno::MSGSIZE.raw_os_error()) {
            // Skip the message, because a retry would be too long as well.
            frames.advance(frames.next().len());
            teller.counts.refused.inc();
            counted += 1;
        }
        teller.failed = Some(why.to_string());
        teller.tell();
        sleep(pause).await;
    }
}

/// Exports `count` records, retrying until the collector accepts them or fails permanently.
async fn deliver(exporter: &Exporter, body: Bytes, count: u64, teller: &mut Teller) {
    loop {
        let why = match told(exporter.export(LOGS, body.clone()), teller).await {
            Ok(rejected) => {
                let rejected = count.min(rejected as u64);
                teller.counts.refused.inc_by(rejected);
                teller.counts.written.inc_by(count - rejected);
                return;
            }
            Err(why) => why,
        };
        teller.failed = Some(Chain(&why).to_string());
        if !why.may_pass() {
            teller.counts.refused.inc_by(count);
            return;
        }
        teller.tell();
        sleep(PAUSE).await;
    }
}

/// Awaits `work`, logging any warnings that become due meanwhile.
async fn told<T>(work: impl Future<Output = T>, teller: &mut Teller) -> T {
    let mut work = pin!(work);
    loop {
        // Cancel safe: `work` is pinned and resumes.
        tokio::select! {
            done = &mut work => return done,
            () = teller.due() => teller.tell(),
        }
    }
}

impl Teller {
    /// Waits until the next warning may be logged, or for one interval if there is nothing to
    /// report.
    async fn due(&self) {
        match self.has_more() {
            true => sleep_until(self.next).await,
            false => sleep(TELL_EVERY).await,
        }
    }

    fn has_more(&self) -> bool {
        self.failed.is_some() || self.counts.dropped() > self.told
    }

    fn tell(&mut self) {
        if !self.has_more() || Instant::now() < self.next {
            return;
        }
        let Counts { over_rate, queue_full, refused, .. } = &self.counts;
        let dropped = self.counts.dropped();
        let why = self.failed.take();
        tracing::warn!(
            sink = self.sink,
            why,
            dropped = dropped - self.told,
            over_rate = over_rate.get(),
            queue_full = queue_full.get(),
            refused = refused.get(),
            "a sink of the access log does not take every line"
        );
        self.told = dropped;
        self.next = Instant::now() + TELL_EVERY;
    }
}

/// Writes `entry` to the agent's own log.
fn say(entry: Entry<'_>) {
    tracing::info!(
        target: "mesh::access",
        side = entry.text(Attribute::Side),
        src = entry.text(Attribute::Src),
        dst = entry.text(Attribute::Dst),
        method = entry.text(Attribute::Method),
        path = entry.text(Attribute::Path),
        route = entry.text(Attribute::Route),
        code = entry.text(Attribute::Code),
        grpc = entry.text(Attribute::Grpc),
        flags = entry.text(Attribute::Flags),
        why = entry.text(Attribute::Why),
        rule = entry.text(Attribute::Rule),
        upstream = entry.text(Attribute::Upstream),
        marks = entry.text(Attribute::Marks),
        trace = entry.text(Attribute::Trace),
        took_us = entry.number(Attribute::Took),
        sent = entry.number(Attribute::Sent),
        received = entry.number(Attribute::Received),
        "access"
    );
}

/// The systemd-journald socket for structured messages.
const JOURNAL: &str = "/run/systemd/journal/socket";

/// The local syslog socket.
const SYSLOG: &str = "/dev/log";

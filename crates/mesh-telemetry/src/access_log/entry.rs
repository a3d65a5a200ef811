//! What is known of a call: as the proxy has it at hand, and as it waits to be written.

use std::net::SocketAddr;
use std::time::Duration;
use std::{fmt, mem};

use mesh_core::access::Reason;
use mesh_core::attribute::{Attribute, Call, Value, caller, class, instance};
use mesh_core::flow::{Verdict, Wire};
use mesh_core::time::{Clock, UnixMillis};
use tokio::time::Instant;

use super::format::{is_plain, put, put_short};
use super::json::{Json, cut};
use super::limits::{FRESH_BYTES_MAX, KEPT_BYTES_MAX, QUEUE_BYTES_MAX, QUEUE_MAX, TEXT_BYTES_MAX};
use crate::trace::TraceId;

/// A call that ended, as the proxy has it at hand.
pub struct Ended<'a> {
    pub node: &'a str,
    pub side: &'static str,
    pub src: &'a str,
    pub dst: &'a str,
    pub code: &'a str,
    pub flags: Option<&'a str>,
    /// All of the above as lines have it, if that was [written before](super::AccessLog::common).
    pub common: Option<&'a str>,
    /// The status of gRPC, by its name.
    pub grpc: Option<&'static str>,
    /// Whether it might pass and how it came, on the side that counts it among flows.
    pub passage: Option<(Verdict, Wire)>,
    /// Method and canonical path; `None` for a connection.
    pub request: Option<(&'a str, &'a str)>,
    pub template: Option<&'a dyn fmt::Display>,
    pub route: Option<&'a dyn fmt::Display>,
    pub why: Option<&'a dyn fmt::Display>,
    pub rule: Option<&'a dyn Tell>,
    pub upstream: Option<&'a dyn Tell>,
    pub trace: Option<TraceId>,
    pub marks: Option<&'a dyn fmt::Display>,
    pub took: Duration,
    /// When it ended, if the time was asked for that anyway.
    pub at: Option<Instant>,
    pub sizes: Sizes,
}

/// What stands in the line of nearly each call: to be shown takes several times as long.
pub trait Tell: fmt::Display {
    /// Appends what is shown.
    fn tell(&self, line: &mut String) {
        put(line, format_args!("{self}"));
    }

    /// Whether that surely may stand in a line as it is, as names may: not empty, short, and with nothing
    /// to escape.
    fn is_name(&self) -> bool {
        false
    }
}

impl Tell for Reason {
    fn tell(&self, line: &mut String) {
        match self {
            Self::Rule(rule) => rule.id.parts().into_iter().for_each(|part| put_short(line, part)),
            Self::NoRule | Self::AuditOnly => put(line, format_args!("{self}")),
        }
    }

    fn is_name(&self) -> bool {
        matches!(self, Self::Rule(_))
    }
}

impl Tell for String {
    fn tell(&self, line: &mut String) {
        put_short(line, self);
    }

    fn is_name(&self) -> bool {
        is_name(self)
    }
}

/// See [`Tell::is_name`].
pub(super) fn is_name(text: &str) -> bool {
    (1..=TEXT_BYTES_MAX).contains(&text.len()) && is_plain(text)
}

impl Tell for SocketAddr {}

impl Tell for &str {}

/// How many bytes went towards who was called, and back, as far as that is known when the call is logged.
#[derive(Clone, Copy, Debug, Default)]
pub struct Sizes {
    pub sent: Option<u64>,
    pub received: Option<u64>,
}

/// Whoever is told of each attribute. No closure, for those are not put in place where they are called,
/// which doubles what a line takes.
pub(super) trait Take {
    fn take(&mut self, attribute: Attribute, seen: Seen<'_>);
}

/// What a call has of an attribute, as it comes.
#[derive(Clone, Copy)]
pub(super) enum Seen<'a> {
    /// One of ours, in which nothing is to be escaped.
    Name(&'a str),
    Text(&'a str),
    Number(u64),
    /// A text that is still to be made.
    Shown(&'a dyn fmt::Display),
    Told(&'a dyn Tell),
}

impl Ended<'_> {
    /// Tells what it has in common with many others, in the order of [`Attribute::ALL`].
    #[inline(always)]
    fn each_common(&self, to: &mut impl Take) {
        to.take(Attribute::Node, Seen::Name(self.node));
        to.take(Attribute::Side, Seen::Name(self.side));
        to.take(Attribute::Src, Seen::Name(self.src));
        to.take(Attribute::Dst, Seen::Name(self.dst));
        to.take(Attribute::Code, Seen::Name(self.code));
        if let Some(flags) = self.flags {
            to.take(Attribute::Flags, Seen::Name(flags));
        }
    }

    /// Tells all else that is known, but for what is [derived](Attribute::is_derived), in that order.
    #[inline(always)]
    fn each_own(&self, to: &mut impl Take) {
        if let Some(grpc) = self.grpc {
            to.take(Attribute::Grpc, Seen::Name(grpc));
        }
        if let Some((method, path)) = self.request {
            to.take(Attribute::Method, Seen::Text(method));
            to.take(Attribute::Path, Seen::Text(path));
        }
        if let Some(route) = self.route {
            to.take(Attribute::Route, Seen::Shown(route));
        }
        if let Some(why) = self.why {
            to.take(Attribute::Why, Seen::Shown(why));
        }
        if let Some(rule) = self.rule {
            to.take(Attribute::Rule, Seen::Told(rule));
        }
        if let Some(upstream) = self.upstream {
            to.take(Attribute::Upstream, Seen::Told(upstream));
        }
        if let Some(trace) = self.trace {
            let digits = trace.digits();
            to.take(Attribute::Trace, Seen::Name(str::from_utf8(&digits).unwrap_or_default()));
        }
        if let Some(marks) = self.marks {
            to.take(Attribute::Marks, Seen::Shown(marks));
        }
        to.take(Attribute::Took, Seen::Number(micros(self.took)));
        if let Some(sent) = self.sizes.sent {
            to.take(Attribute::Sent, Seen::Number(sent));
        }
        if let Some(received) = self.sizes.received {
            to.take(Attribute::Received, Seen::Number(received));
        }
    }

    /// What [`Self::common`] is for calls like this one.
    pub(super) fn written(&self) -> String {
        let mut line = String::new();
        let mut json = Json::within(&mut line);
        self.each_common(&mut json);
        line
    }

    fn status(&self) -> Option<u64> {
        self.code.parse().ok()
    }
}

impl Call for Ended<'_> {
    fn get(&self, attribute: Attribute) -> Option<Value<'_>> {
        let shown = |shown: Option<&dyn fmt::Display>| Some(Value::Text(shown?.to_string().into()));
        let told = |told: Option<&dyn Tell>| Some(Value::Text(told?.to_string().into()));
        match attribute {
            Attribute::Time => None,
            Attribute::Node => Some(Value::Text(self.node.into())),
            Attribute::Side => Some(Value::Text(self.side.into())),
            Attribute::Src => Some(Value::Text(self.src.into())),
            Attribute::Caller => Some(Value::Text(caller(self.src).into())),
            Attribute::Dst => Some(Value::Text(self.dst.into())),
            Attribute::Code => Some(Value::Text(self.code.into())),
            Attribute::Status => self.status().map(Value::Number),
            Attribute::Flags => self.flags.map(|flags| Value::Text(flags.into())),
            Attribute::Grpc => self.grpc.map(|grpc| Value::Text(grpc.into())),
            Attribute::Class => Some(Value::Text(class(self.code).into())),
            Attribute::Verdict => Some(Value::Text(self.passage?.0.as_str().into())),
            Attribute::Wire => Some(Value::Text(self.passage?.1.as_str().into())),
            Attribute::Instance => {
                let upstream = self.upstream?.to_string();
                instance(&upstream).map(|name| Value::Text(name.to_owned().into()))
            }
            Attribute::Method => self.request.map(|(method, _)| Value::Text(method.into())),
            Attribute::Path => self.request.map(|(_, path)| Value::Text(path.into())),
            Attribute::Template => shown(self.template),
            Attribute::Route => shown(self.route),
            Attribute::Why => shown(self.why),
            Attribute::Rule => told(self.rule),
            Attribute::Upstream => told(self.upstream),
            Attribute::Trace => self.trace.map(|trace| Value::Text(trace.to_string().into())),
            Attribute::Marks => shown(self.marks),
            Attribute::Took => Some(Value::Number(micros(self.took))),
            Attribute::Sent => self.sizes.sent.map(Value::Number),
            Attribute::Received => self.sizes.received.map(Value::Number),
        }
    }
}

fn micros(took: Duration) -> u64 {
    u64::try_from(took.as_micros()).unwrap_or(u64::MAX)
}

/// A call that waits to be written.
#[derive(Clone, Copy, Debug)]
pub(super) struct Entry<'a> {
    pub(super) at: UnixMillis,
    /// Of its batch.
    texts: &'a str,
    values: &'a [(Attribute, Held)],
}

#[derive(Clone, Copy, Debug)]
enum Held {
    /// From here to there in the texts.
    Text(usize, usize),
    Number(u64),
}

/// What an entry has of an attribute.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Known<'a> {
    Text(&'a str),
    Number(u64),
}

impl<'a> From<Known<'a>> for Seen<'a> {
    fn from(known: Known<'a>) -> Self {
        match known {
            Known::Text(text) => Self::Text(text),
            Known::Number(number) => Self::Number(number),
        }
    }
}

impl<'a> Entry<'a> {
    /// What it has, in order, but for what is [derived](Attribute::is_derived).
    pub(super) fn all(self) -> impl Iterator<Item = (Attribute, Known<'a>)> {
        let told = self.values.iter().filter(|(attribute, _)| !attribute.is_derived());
        told.map(move |(attribute, held)| (*attribute, self.known(*held)))
    }

    pub(super) fn get(self, attribute: Attribute) -> Option<Known<'a>> {
        let found = self.values.iter().find(|(known, _)| *known == attribute);
        found.map(|(_, held)| self.known(*held))
    }

    pub(super) fn text(self, attribute: Attribute) -> Option<&'a str> {
        match self.get(attribute)? {
            Known::Text(text) => Some(text),
            Known::Number(_) => None,
        }
    }

    pub(super) fn number(self, attribute: Attribute) -> Option<u64> {
        match self.get(attribute)? {
            Known::Number(number) => Some(number),
            Known::Text(_) => None,
        }
    }

    fn known(self, held: Held) -> Known<'a> {
        match held {
            Held::Text(from, to) => Known::Text(self.texts.get(from..to).unwrap_or_default()),
            Held::Number(number) => Known::Number(number),
        }
    }
}

/// Calls that wait to be written together: no memory of their own is taken for each, and given back by
/// another thread.
#[derive(Debug, Default)]
pub(super) struct Batch {
    /// All texts of all calls, one after the other.
    texts: String,
    /// The last lines, which follow those. They are made where the processor's cache has them, and moved
    /// many at once.
    fresh: String,
    values: Vec<(Attribute, Held)>,
    calls: Vec<Waiting>,
    /// How many calls are kept as lines: nothing else is known of these.
    lines: usize,
    clock: Clock,
}

/// What of a call waits to be written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Keeps {
    /// What it has of each attribute but its template and [`Self::DERIVED`].
    #[default]
    Values,
    /// The latter too.
    Derived,
    /// And its template, which costs more than all others.
    Template,
    /// A line of JSON, with its end: made once, and written to a file as it is.
    Line,
}

impl Keeps {
    /// What is made only for lines that name some of it.
    pub(super) const DERIVED: [Attribute; 4] =
        [Attribute::Class, Attribute::Verdict, Attribute::Wire, Attribute::Instance];
}

/// One call of a batch that is kept as values.
#[derive(Clone, Copy, Debug)]
struct Waiting {
    at: UnixMillis,
    /// Where its values end.
    end: usize,
}

/// Keeps it as a value.
impl Take for Batch {
    fn take(&mut self, attribute: Attribute, seen: Seen<'_>) {
        let Self { texts, values, .. } = self;
        let from = texts.len();
        match seen {
            Seen::Number(number) => return values.push((attribute, Held::Number(number))),
            Seen::Name(text) | Seen::Text(text) => texts.push_str(text),
            Seen::Shown(shown) => put(texts, format_args!("{shown}")),
            Seen::Told(told) => told.tell(texts),
        }
        cut(texts, from);
        if texts.len() > from {
            values.push((attribute, Held::Text(from, texts.len())));
        }
    }
}

impl Batch {
    pub(super) fn push(&mut self, at: UnixMillis, call: &Ended<'_>, keeps: Keeps) {
        match keeps {
            Keeps::Values | Keeps::Derived | Keeps::Template => {
                self.push_values(call, keeps);
                self.calls.push(Waiting { at, end: self.values.len() });
            }
            Keeps::Line => self.push_line(at, call),
        }
    }

    fn push_line(&mut self, at: UnixMillis, call: &Ended<'_>) {
        let mut json = Json::begin((at, &mut self.clock), &mut self.fresh);
        match call.common {
            Some(written) => json.push(written),
            None => call.each_common(&mut json),
        }
        call.each_own(&mut json);
        json.end();
        self.fresh.push('\n');
        self.lines += 1;
        if self.fresh.len() >= FRESH_BYTES_MAX {
            self.settle();
        }
    }

    /// Makes it ready to be read, after the last call was pushed.
    pub(super) fn settle(&mut self) {
        self.texts.push_str(&self.fresh);
        self.fresh.clear();
    }

    fn bytes(&self) -> usize {
        self.texts.len() + self.fresh.len()
    }

    #[inline(never)]
    fn push_values(&mut self, call: &Ended<'_>, keeps: Keeps) {
        call.each_common(self);
        call.each_own(self);
        self.take(Attribute::Caller, Seen::Name(caller(call.src)));
        if let Some(template) = call.template.filter(|_| keeps == Keeps::Template) {
            self.take(Attribute::Template, Seen::Shown(template));
        }
        if let Some(status) = call.status() {
            self.take(Attribute::Status, Seen::Number(status));
        }
        if keeps == Keeps::Values {
            return;
        }
        for attribute in Keeps::DERIVED {
            if let Some(Value::Text(text)) = call.get(attribute) {
                self.take(attribute, Seen::Text(&text));
            }
        }
    }

    /// The calls that it keeps as values.
    pub(super) fn entries(&self) -> impl Iterator<Item = Entry<'_>> {
        let mut from = 0;
        self.calls.iter().map(move |&Waiting { at, end: to }| {
            let values = self.values.get(from..to).unwrap_or_default();
            from = to;
            Entry { at, texts: &self.texts, values }
        })
    }

    pub(super) fn len(&self) -> usize {
        self.calls.len() + self.lines
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Whether it has as much as may wait.
    pub(super) fn is_full(&self) -> bool {
        self.len() >= QUEUE_MAX || self.bytes() >= QUEUE_BYTES_MAX
    }

    /// Whether it has so much that it waits for no more.
    pub(super) fn is_ripe(&self) -> bool {
        self.len() >= QUEUE_MAX / 4 || self.bytes() >= QUEUE_BYTES_MAX / 4
    }

    /// Gives its lines away, and how many they are, if it keeps such.
    pub(super) fn take_lines(&mut self) -> Option<(String, usize)> {
        (self.lines > 0).then(|| (mem::take(&mut self.texts), mem::take(&mut self.lines)))
    }

    /// Has the memory of `text`, which nobody needs any more, for what comes next.
    pub(super) fn reuse(&mut self, text: String) {
        self.texts = text;
        self.clear();
    }

    /// Forgets them, and keeps their memory for others, unless it is much.
    pub(super) fn clear(&mut self) {
        if self.texts.capacity() > KEPT_BYTES_MAX {
            *self = Self::default();
            return;
        }
        self.texts.clear();
        self.fresh.clear();
        self.values.clear();
        self.calls.clear();
        self.lines = 0;
    }
}

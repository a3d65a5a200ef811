//! [`ProxyBody`]: the bodies that pass through, without a box.

mod replay;

use mesh_http::declared_length;
use mesh_http::message::Response;

use crate::error::BodyError;
mod local_reply;
pub(crate) mod tee;
use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use mesh_core::resource::Bandwidth;
use mesh_http::RecvBody;
use mesh_http::message::{Body, Fields, Part};
use mesh_link::{Code, LinkBody, LinkError};
use replay::Reading;
pub(crate) use replay::Replay;
use tee::Copying;

use crate::connection::tracker::Registered;
use crate::error::log_rejected_response;
use crate::http::headers;
use crate::tcp::throttle::Gate;
use crate::tcp::tunnel::Switched;
use crate::tcp::{Ended, Lasting, Moved};
use crate::telemetry::flow::Weighed;
use crate::telemetry::grpc_status::Ending;
use crate::telemetry::response_tracker::Followed;
use crate::upstream::endpoints::{InFlight, Times};
use crate::upstream::resilience::Place;

/// A body on its way through the proxy, with what ends when it does. `None` is no body, and nothing that
/// ends.
///
/// Boxed, for it changes hands some forty times on a call's way, each time by copying what it is.
#[derive(Debug)]
pub(crate) struct ProxyBody(Option<Box<Passing>>);

#[derive(Debug)]
struct Passing {
    bytes: Origin,
    /// Counted as in flight until the body ends or is dropped.
    flight: Option<InFlight>,
    /// Closed when the call is no longer allowed.
    allowed: Option<Registered>,
    taps: Option<Box<Taps>>,
    /// Counts what passes for a flow.
    weighed: Option<Weighed>,
    /// Ends with the answer, where somebody may ask about the call.
    followed: Option<Box<Followed>>,
    /// Counts an answer of gRPC by its end.
    ending: Option<Ending>,
}

/// What policy does to a body that passes.
#[derive(Debug, Default)]
struct Taps {
    gate: Option<Gate>,
    /// Came, and waits for the gate.
    held: Option<Bytes>,
    copying: Option<Copying>,
    /// The names of trailers to drop, in any spelling.
    dropped_trailers: Vec<Vec<u8>>,
    /// Set if policy bounds how long nothing may move.
    watched: Option<Watched>,
    /// Of a call without an endpoint that would keep it.
    _place: Option<Place>,
}

/// What moves on an exchange, and how long nothing may.
struct Watched {
    moved: Moved,
    /// Ready once it lasted too long; of the answer alone, which ends the exchange.
    outlasted: Option<Pin<Box<dyn Future<Output = Ended> + Send + Sync>>>,
}

#[derive(Debug)]
enum Origin {
    /// From a local caller.
    Caller(RecvBody),
    /// From a local application.
    App(RecvBody),
    /// From another agent.
    Link(Declared),
    /// From the proxy itself; `None` once it was read.
    Own(Option<Bytes>),
    /// From a local caller, and kept so that it can be sent again.
    Kept(Reading),
    /// None: the connection leaves HTTP with the head.
    Switched(Box<Switched>),
}

/// A body from another agent, held to the length that its head declares: the link frames bodies
/// by itself, so a head may lie, and the next hop would take the lie for the end of the message.
#[derive(Debug)]
struct Declared {
    body: LinkBody,
    /// Bytes still owed, if a length was declared.
    left: Option<u64>,
}

impl ProxyBody {
    /// A body from a local caller.
    pub(crate) fn caller(body: RecvBody) -> Self {
        if body.is_end() { Self::empty() } else { Self::new(Origin::Caller(body)) }
    }

    /// A body from a local application.
    pub(crate) fn app(body: RecvBody) -> Self {
        Self::new(Origin::App(body))
    }

    /// A body that arrives over a link under a head with `fields`.
    pub(crate) fn link(body: LinkBody, fields: &Fields) -> Self {
        let left = mesh_http::declared_length(fields);
        Self::new(Origin::Link(Declared { body, left }))
    }

    /// The same of a request, of which most have none.
    pub(crate) fn requested(body: LinkBody, fields: &Fields) -> Self {
        let bytes = Origin::Link(Declared { body, left: mesh_http::declared_length(fields) });
        if bytes.is_end() { Self::empty() } else { Self::new(bytes) }
    }

    /// A body of these bytes.
    pub(crate) fn own(bytes: impl Into<Bytes>) -> Self {
        let bytes: Bytes = bytes.into();
        if bytes.is_empty() { Self::empty() } else { Self::new(Origin::Own(Some(bytes))) }
    }

    /// No body.
    pub(crate) fn empty() -> Self {
        Self(None)
    }

    /// No body, under an answer 101.
    pub(crate) fn switched(switched: Switched) -> Self {
        Self::new(Origin::Switched(Box::new(switched)))
    }

    /// What the connection is for from now on, and what counts it as in flight meanwhile, if this
    /// is of an answer 101.
    pub(crate) fn into_switched(self) -> Option<(Box<Switched>, Option<InFlight>)> {
        let Passing { bytes, flight, .. } = *self.0?;
        match bytes {
            Origin::Switched(switched) => Some((switched, flight)),
            Origin::Caller(_)
            | Origin::App(_)
            | Origin::Link(_)
            | Origin::Own(_)
            | Origin::Kept(_) => None,
        }
    }

    /// Counts as in flight until this body is dropped.
    pub(crate) fn counted(mut self, flight: InFlight) -> Self {
        self.passing().flight = Some(flight);
        self
    }

    /// Breaks off when `registered` is closed.
    pub(crate) fn while_allowed(mut self, registered: Registered) -> Self {
        self.passing().allowed = Some(registered);
        self
    }

    /// Is counted as it passes.
    pub(crate) fn weighed(mut self, weighed: Weighed) -> Self {
        self.passing().weighed = Some(weighed);
        self
    }

    /// Is followed to its end, by who did so before too.
    pub(crate) fn followed(mut self, followed: Option<Box<Followed>>) -> Self {
        if let Some(followed) = followed {
            let passing = self.passing();
            passing.followed = Some(followed.with(passing.followed.take()));
        }
        self
    }

    /// Is counted by its end, by who did so before too.
    pub(crate) fn ending(mut self, ending: Option<Ending>) -> Self {
        if let Some(ending) = ending {
            let passing = self.passing();
            passing.ending = Some(ending.with(passing.ending.take()));
        }
        self
    }

    /// Where the time of the try went that this answers, if an endpoint did.
    pub(crate) fn times(&self) -> Option<Times> {
        self.0.as_ref()?.flight.as_ref().map(InFlight::times)
    }

    /// Whether all of it is here, as far as that is known.
    pub(crate) fn has_come(&self) -> bool {
        self.0.as_ref().is_none_or(|passing| match &passing.bytes {
            Origin::Link(Declared { body, .. }) => body.has_come(),
            Origin::Caller(body) => body.has_arrived(),
            bytes => bytes.is_end(),
        })
    }

    /// How many bytes its head says that there are, if none passed yet.
    pub(crate) fn declared(&self) -> Option<u64> {
        match self.0.as_ref().map(|passing| &passing.bytes) {
            Some(Origin::Link(Declared { left, .. })) => {
                left.or_else(|| self.is_end().then_some(0))
            }
            Some(_) | None => self.length(),
        }
    }

    /// Passes no faster than that. With an answer 101 that holds for the connection, each way.
    pub(crate) fn slowed(mut self, bandwidth: Bandwidth) -> Self {
        if let Origin::Switched(switched) = &mut self.passing().bytes {
            switched.bandwidth = Some(bandwidth);
        } else {
            self.taps().gate = Some(Gate::new(bandwidth));
        }
        self
    }

    /// Is copied as it passes.
    pub(crate) fn copied(mut self, copying: Copying) -> Self {
        self.taps().copying = Some(copying);
        self
    }

    /// Drops the trailers that have one of these `hyphenated` names, in any spelling.
    pub(crate) fn drop_trailers(&mut self, hyphenated: Vec<Vec<u8>>) {
        self.taps().dropped_trailers.extend(hyphenated);
    }

    /// Keeps `place` as long as the call counts as in flight.
    pub(crate) fn hold(&mut self, place: Place) {
        match &mut self.passing().flight {
            Some(flight) => flight.hold(place),
            None => self.taps()._place = Some(place),
        }
    }

    /// What moves of this request, if somebody looks.
    pub(crate) fn moved(&self) -> Option<Moved> {
        Some(self.0.as_ref()?.taps.as_ref()?.watched.as_ref()?.moved.clone())
    }

    /// Counts what is read of this request's body as movement.
    pub(crate) fn moving(mut self, moved: &Moved) -> Self {
        let watched = Watched { moved: moved.clone(), outlasted: None };
        self.taps().watched = Some(watched);
        self
    }

    /// Breaks off when the exchange lasted too long, by what `moved` here and at the body that goes
    /// the other way.
    pub(crate) fn lasting_at_most(mut self, moved: Moved, lasting: Lasting) -> Self {
        let of = moved.clone();
        let outlasted = Some(Box::pin(async move { of.outlasted(lasting).await }) as _);
        self.taps().watched = Some(Watched { moved, outlasted });
        self
    }

    /// A body that was kept, once more.
    fn again(reading: Reading) -> Self {
        Self::new(Origin::Kept(reading))
    }

    fn new(bytes: Origin) -> Self {
        Self(Some(Box::new(Passing::new(bytes))))
    }

    fn passing(&mut self) -> &mut Passing {
        self.0.get_or_insert_with(|| Box::new(Passing::new(Origin::Own(None))))
    }

    fn taps(&mut self) -> &mut Taps {
        self.passing().taps.get_or_insert_default()
    }
}

impl Passing {
    fn new(bytes: Origin) -> Self {
        Self {
            bytes,
            flight: None,
            allowed: None,
            taps: None,
            weighed: None,
            followed: None,
            ending: None,
        }
    }

    /// The next part, for as long as the call is allowed and does not last too long.
    fn poll_allowed(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Part, BodyError>>> {
        if let Some(allowed) = &self.allowed
            && allowed.close.poll_closed(cx).is_ready()
        {
            return Poll::Ready(Some(Err(BodyError::Withdrawn)));
        }
        let Some(taps) = &mut self.taps else { return self.bytes.poll_part(cx) };
        let part = taps.poll_part(&mut self.bytes, cx);
        let is_end = || matches!(part, Poll::Ready(None)) || self.bytes.is_end();
        let moves = (part.is_ready(), part.is_ready() && is_end());
        if let Some(watched) = &mut taps.watched
            && let Poll::Ready(why) = watched.poll(cx, moves)
        {
            return Poll::Ready(Some(Err(why)));
        }
        part
    }

    /// The same, told to all who look.
    fn poll_part(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Part, BodyError>>> {
        let part = self.poll_allowed(cx);
        match (&part, &mut self.flight) {
            (Poll::Ready(Some(Ok(part))), Some(flight)) => flight.see(part),
            (Poll::Ready(Some(Err(BodyError::Idle | BodyError::Over))), Some(flight)) => {
                flight.cut_short();
            }
            (Poll::Ready(Some(Err(error))), Some(flight)) if !ProxyBody::is_withdrawn(error) => {
                flight.broke_off();
            }
            _ => {}
        }
        if let (Some(weighed), Poll::Ready(Some(part))) = (&self.weighed, &part) {
            weighed.see(part);
        }
        if let (Some(followed), Poll::Ready(Some(part))) = (&mut self.followed, &part) {
            followed.see(part);
        }
        if let (Some(ending), Poll::Ready(Some(part))) = (&mut self.ending, &part) {
            ending.see(part);
        }
        part
    }

    fn held(&self) -> Option<&Bytes> {
        self.taps.as_ref().and_then(|taps| taps.held.as_ref())
    }
}

impl Taps {
    /// The next part of `bytes`, once it was copied and had its time.
    fn poll_part(
        &mut self, bytes: &mut Origin, cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Part, BodyError>>> {
        if self.held.is_none() {
            let mut part = ready!(bytes.poll_part(cx));
            if let Some(Ok(Part::Trailers(trailers))) = &mut part {
                trailers.retain(|name, _| !headers::is_any_of(&self.dropped_trailers, name));
            }
            let ends = bytes.is_end();
            self.copying.take_if(|copying| match &part {
                Some(Ok(part)) => !copying.copy(Some(part), ends),
                Some(Err(_)) => true,
                None => !copying.copy(None, true),
            });
            let (Some(gate), Some(Ok(Part::Data(data)))) = (&mut self.gate, &part) else {
                return Poll::Ready(part);
            };
            gate.pass(data.len());
            self.held = Some(data.clone());
        }
        if let Some(gate) = &mut self.gate {
            ready!(gate.poll_open(cx));
        }
        Poll::Ready(self.held.take().map(|data| Ok(Part::Data(data))))
    }
}

impl Watched {
    /// Ready once the exchange lasted too long, as it may while something `is_moving`.
    fn poll(&mut self, cx: &mut Context<'_>, (is_moving, is_end): (bool, bool)) -> Poll<BodyError> {
        if is_moving {
            self.moved.add(1);
        }
        let Some(outlasted) = &mut self.outlasted else {
            self.moved.set_awaits_client(!is_moving);
            if is_end {
                self.moved.sent();
            }
            return Poll::Pending;
        };
        outlasted.as_mut().poll(cx).map(|ended| match ended {
            Ended::Over => BodyError::Over,
            Ended::Done | Ended::Broken | Ended::Idle | Ended::Closed => BodyError::Idle,
        })
    }
}

impl fmt::Debug for Watched {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watched").field("moved", &self.moved).finish_non_exhaustive()
    }
}

impl Body for ProxyBody {
    type Error = BodyError;

    fn poll_part(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Part, BodyError>>> {
        self.0.as_mut().map_or(Poll::Ready(None), |passing| passing.poll_part(cx))
    }

    fn is_end(&self) -> bool {
        self.0.as_ref().is_none_or(|passing| passing.bytes.is_end() && passing.held().is_none())
    }

    fn length(&self) -> Option<u64> {
        let Some(passing) = &self.0 else { return Some(0) };
        let held = passing.held().map_or(0, |held| held.len() as u64);
        passing.bytes.length().map(|left| left + held)
    }

    fn is_withdrawn(error: &BodyError) -> bool {
        matches!(error, BodyError::Withdrawn | BodyError::Link(LinkError::Reset(Code::DENIED)))
    }
}

impl Origin {
    fn poll_part(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Part, BodyError>>> {
        match self {
            Self::Caller(body) => body.poll_part(cx).map_err(BodyError::Caller),
            Self::App(body) => body.poll_part(cx).map_err(BodyError::of_app),
            Self::Link(body) => body.poll_part(cx),
            Self::Own(bytes) => Poll::Ready(bytes.take().map(|bytes| Ok(Part::Data(bytes)))),
            Self::Kept(body) => body.poll_part(cx),
            Self::Switched(_) => Poll::Ready(None),
        }
    }

    fn is_end(&self) -> bool {
        match self {
            Self::Caller(body) => body.is_end(),
            Self::App(body) => body.is_end(),
            // one that ended short must be seen to fail, not taken for empty
            Self::Link(Declared { body, left }) => {
                left.is_none_or(|left| left == 0) && body.is_end()
            }
            Self::Own(bytes) => bytes.is_none(),
            Self::Kept(body) => body.is_end(),
            Self::Switched(_) => true,
        }
    }

    fn length(&self) -> Option<u64> {
        match self {
            Self::Caller(body) => body.length(),
            Self::App(body) => body.length(),
            Self::Link(_) => None,
            Self::Kept(body) => body.length(),
            Self::Switched(_) => Some(0),
            Self::Own(bytes) => Some(bytes.as_ref().map_or(0, |bytes| bytes.len() as u64)),
        }
    }
}

impl Declared {
    fn poll_part(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Part, BodyError>>> {
        let next = ready!(self.body.poll_part(cx));
        let Some(left) = &mut self.left else {
            return Poll::Ready(next.map(|part| part.map_err(BodyError::Link)));
        };
        Poll::Ready(match next {
            Some(Err(error)) => Some(Err(BodyError::Link(error))),
            Some(Ok(Part::Data(data))) if data.len() as u64 <= *left => {
                *left -= data.len() as u64;
                Some(Ok(Part::Data(data)))
            }
            Some(Ok(trailers @ Part::Trailers(_))) if *left == 0 => Some(Ok(trailers)),
            Some(Ok(_)) => Some(Err(BodyError::Length)),
            None if *left > 0 => {
                *left = 0; // said once
                Some(Err(BodyError::Length))
            }
            None => None,
        })
    }
}

/// Bytes of an answer from which on it is looked at how long it takes.
const SHORT_ANSWER_BYTES: u64 = 64 << 10;

/// Whether the rest of an answer may take long: it is not here yet, and large, or nobody knows how large.
pub(crate) fn is_long(answer: &Response<ProxyBody>) -> bool {
    let length = declared_length(&answer.fields);
    length.is_none_or(|length| length > SHORT_ANSWER_BYTES) && !answer.body.has_come()
}

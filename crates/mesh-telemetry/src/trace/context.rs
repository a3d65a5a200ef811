//! The `traceparent` and `tracestate` headers of W3C Trace Context level 2.

use std::fmt;
use std::num::{NonZeroU64, NonZeroU128};

use mesh_core::hash::split_mix;
use mesh_http::message::{Fields, name};

use super::IdGenerator;

/// Maximum number of `tracestate` members, and below the length of a member's key and value, from
/// W3C Trace Context.
const MEMBERS_MAX: usize = 32;
const MEMBER_CHARS_MAX: usize = 256;

/// Identifies a trace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct TraceId(pub(super) NonZeroU128);

/// Identifies one span of a trace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct SpanId(pub(super) NonZeroU64);

impl TraceId {
    pub(super) fn bytes(self) -> [u8; 16] {
        self.0.get().to_be_bytes()
    }

    /// Parses the output of `digits`.
    pub fn parse(digits: &[u8]) -> Option<Self> {
        NonZeroU128::new(parse_hex(Some(digits).filter(|digits| digits.len() == 32)?)?).map(Self)
    }

    #[cfg(any(test, feature = "testing"))]
    pub fn of(id: u128) -> Self {
        Self(NonZeroU128::new(id).unwrap_or(NonZeroU128::MIN))
    }

    /// Returns the id as 32 hexadecimal digits.
    pub fn digits(self) -> [u8; 32] {
        let mut digits = [0; 32];
        write_hex(&mut digits, self.0.get());
        digits
    }

    /// Returns a uniformly distributed number derived from the id. It is the same on every host.
    pub(super) fn draw(self) -> u64 {
        split_mix(self.0.get() as u64)
    }
}

impl SpanId {
    pub(super) fn bytes(self) -> [u8; 8] {
        self.0.get().to_be_bytes()
    }
}

/// Formats the id as 32 hexadecimal digits.
impl fmt::Display for TraceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(str::from_utf8(&self.digits()).unwrap_or_default())
    }
}

/// Formats the id as 16 hexadecimal digits.
impl fmt::Display for SpanId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// The trace context that a request carries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TraceContext {
    /// The trace id, which is the same on all hops.
    pub trace: TraceId,
    /// The parent of the next span.
    pub span: SpanId,
    flags: u8,
    /// Whether the trace started on this hop.
    is_new: bool,
}

/// The flag that the trace's originator sets if it is recording.
const SAMPLED: u8 = 1;
/// The flag that marks the last 7 bytes of the trace id as random.
const RANDOM: u8 = 1 << 1;
/// The length of a `traceparent` value: `00-`, 32 digits, `-`, 16 digits, `-`, 2 digits.
const TRACEPARENT_LEN: usize = 55;

impl TraceContext {
    /// Returns whether the sampled flag is set.
    pub fn is_sampled(self) -> bool {
        self.flags & SAMPLED != 0
    }

    /// Returns the context in `fields`, or a new one if they have no valid one.
    pub fn extract_or_new(fields: &Fields, ids: &IdGenerator) -> Self {
        Self::extract(fields).unwrap_or_else(|| Self::new_root(ids.trace(), ids))
    }

    /// Parses the `traceparent` in `fields`, of which there must be exactly one.
    pub fn extract(fields: &Fields) -> Option<Self> {
        let mut parents = fields.get_all(name::TRACEPARENT);
        Self::parse(parents.next()?).filter(|_| parents.next().is_none())
    }

    /// Creates the context of a `trace` that starts in the mesh. The random flag is not set,
    /// because OpenTelemetry for Go before 1.42 rejects a `traceparent` that has both flags.
    pub fn new_root(trace: TraceId, ids: &IdGenerator) -> Self {
        Self { trace, span: ids.span(), flags: 0, is_new: true }
    }

    /// Returns whether the request arrived without a valid `traceparent`.
    pub fn is_new(self) -> bool {
        self.is_new
    }

    /// Returns the parent of this hop's span, unless the trace started here.
    pub(super) fn parent(self) -> Option<SpanId> {
        (!self.is_new).then_some(self.span)
    }

    pub(super) fn flags(self) -> u8 {
        self.flags
    }

    /// Returns the context for the next hop, when this hop is recorded as `span`.
    pub fn child_of(self, span: SpanId) -> Self {
        Self { span, flags: self.flags | SAMPLED, ..self }
    }

    /// Writes the context into `fields`. Only a recorded hop does this, because an application that
    /// sees "not sampled" stops its own tracing.
    pub fn inject(self, fields: &mut Fields) {
        // §3.3: a `tracestate` is discarded if it is malformed or has no valid `traceparent`.
        if fields.contains(name::TRACESTATE)
            && (self.is_new || !is_valid_tracestate(fields.get_all(name::TRACESTATE)))
        {
            fields.remove(name::TRACESTATE);
        }
        fields.set(name::TRACEPARENT, &self.to_header());
    }

    /// Parses a `traceparent`. For a later version, only the fields of version 00 are read (§3.2).
    fn parse(value: &[u8]) -> Option<Self> {
        let (fixed, extra) = value.split_at_checked(TRACEPARENT_LEN)?;
        let [v0, v1, b'-', rest @ ..] = fixed else { return None };
        let version = parse_hex(&[*v0, *v1])?;
        let is_well_formed = extra.is_empty() || (version > 0 && extra.starts_with(b"-"));
        let (trace, rest) = rest.split_at_checked(32)?;
        let (span, rest) = rest.strip_prefix(b"-")?.split_at_checked(16)?;
        let flags = parse_hex(rest.strip_prefix(b"-")?)?;
        if version == 0xff || !is_well_formed {
            return None;
        }
        let trace = TraceId(NonZeroU128::new(parse_hex(trace)?)?);
        let span = SpanId(NonZeroU64::new(u64::try_from(parse_hex(span)?).ok()?)?);
        let flags =
            if flags & 1 == 1 { SAMPLED } else { 0 } | if flags & 2 == 2 { RANDOM } else { 0 };
        Some(Self { trace, span, flags, is_new: false })
    }

    fn to_header(self) -> [u8; TRACEPARENT_LEN] {
        let mut text = *b"00-00000000000000000000000000000000-0000000000000000-00";
        write_hex(&mut text[3..35], self.trace.0.get());
        write_hex(&mut text[36..52], self.span.0.get().into());
        text[53..].copy_from_slice(&hex_digits(self.flags.into())[6..]);
        text
    }
}

/// Parses up to 32 hexadecimal digits, which the format requires to be lower case.
fn parse_hex(digits: &[u8]) -> Option<u128> {
    // This runs for every request, and two 64-bit halves take half as long as one 128-bit number.
    let (high, low) = digits.split_at(digits.len().saturating_sub(16));
    let (mut number, mut invalid) = (0, 0);
    for half in [high, low] {
        let mut value = 0_u64;
        for digit in half {
            let digit = HEX_VALUES[usize::from(*digit)];
            invalid |= digit;
            value = value << 4 | u64::from(digit & 0xf);
        }
        number = number << 64 | u128::from(value);
    }
    (invalid < 0x10).then_some(number)
}

/// The value of each hexadecimal digit, and a value above 15 for any other byte.
const HEX_VALUES: [u8; 256] = {
    let mut values = [0xf0; 256];
    let mut at = 0;
    while at < DIGITS.len() {
        values[DIGITS[at] as usize] = at as u8;
        at += 1;
    }
    values
};
const DIGITS: &[u8; 16] = b"0123456789abcdef";

/// Fills `out`, whose length must be a multiple of 8, with the lowest hexadecimal digits of
/// `number`.
fn write_hex(out: &mut [u8], mut number: u128) {
    for eight in out.rchunks_exact_mut(8) {
        eight.copy_from_slice(&hex_digits(number as u32));
        number >>= 32;
    }
}

/// Converts `number` to 8 hexadecimal digits in parallel, because this runs for every request.
fn hex_digits(number: u32) -> [u8; 8] {
    const EACH: u64 = 0x0101_0101_0101_0101;
    // Spread each nibble into its own byte by repeated halving.
    let spread = |wide: u64, bits: u32, mask: u64| (wide | wide << bits) & mask;
    let halves = spread(number.into(), 16, 0x0000_ffff_0000_ffff);
    let digits = spread(spread(halves, 8, 0x00ff_00ff_00ff_00ff), 4, EACH * 0x0f);
    let letters = ((digits + EACH * 6) >> 4) & EACH;
    let text = digits + EACH * u64::from(b'0') + letters * u64::from(b'a' - b'0' - 10);
    text.to_be_bytes()
}

/// Returns whether `values` form one valid list of members without duplicate keys (§3.3.1).
fn is_valid_tracestate<'a>(values: impl Iterator<Item = &'a [u8]>) -> bool {
    let mut keys = [b"".as_slice(); MEMBERS_MAX];
    let mut count = 0;
    for member in values.flat_map(|value| value.split(|byte| *byte == b',')) {
        let member = member.trim_ascii();
        // Empty members are allowed, because some senders produce them.
        if member.is_empty() {
            continue;
        }
        let Some(at) = member.iter().position(|byte| *byte == b'=') else { return false };
        let (key, value) = (&member[..at], &member[at + 1..]);
        let known = &keys[..count];
        if !is_key(key) || !is_state_value(value) || known.contains(&key) || count == MEMBERS_MAX {
            return false;
        }
        keys[count] = key;
        count += 1;
    }
    count > 0
}

fn is_key(key: &[u8]) -> bool {
    let begins = |b: &u8| b.is_ascii_lowercase() || b.is_ascii_digit();
    key.len() <= MEMBER_CHARS_MAX
        && key.first().is_some_and(begins)
        && key.iter().all(|b| begins(b) || b"_-*/@".contains(b))
}

fn is_state_value(value: &[u8]) -> bool {
    let is_char = |b: &u8| matches!(b, b' '..=b'~') && !matches!(b, b',' | b'=');
    !value.is_empty() && value.len() <= MEMBER_CHARS_MAX && value.iter().all(is_char)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]
    use super::*;

    const TRACE: &str = "0af7651916cd43dd8448eb211c80319c";
    const SPAN: &str = "b7ad6b7169203331";

    #[test]
    fn traceparent_is_parsed_per_the_standard() {
        let cases = [
            ("sampled", format!("00-{TRACE}-{SPAN}-01"), Some("01")),
            ("not sampled", format!("00-{TRACE}-{SPAN}-00"), Some("00")),
            ("random", format!("00-{TRACE}-{SPAN}-03"), Some("03")),
            ("unknown flags are cleared", format!("00-{TRACE}-{SPAN}-fd"), Some("01")),
            ("a later version", format!("cc-{TRACE}-{SPAN}-01"), Some("01")),
            ("a later version has more", format!("cc-{TRACE}-{SPAN}-01-what"), Some("01")),
            ("but behind a dash", format!("cc-{TRACE}-{SPAN}-01.what"), None),
            ("ours has no more", format!("00-{TRACE}-{SPAN}-01-what"), None),
            ("no version", format!("ff-{TRACE}-{SPAN}-01"), None),
            ("upper case", format!("00-{}-{SPAN}-01", TRACE.to_uppercase()), None),
            ("no trace", format!("00-{}-{SPAN}-01", "0".repeat(32)), None),
            ("no span", format!("00-{TRACE}-{}-01", "0".repeat(16)), None),
            ("too short", format!("00-{TRACE}-{SPAN}-0"), None),
            ("another separator", format!("00-{TRACE}_{SPAN}-01"), None),
            ("no digits", format!("00-{TRACE}-{SPAN}-0x"), None),
            ("a sign", format!("00-{TRACE}-{SPAN}-+1"), None),
            ("nothing", String::new(), None),
        ];
        for (name, text, flags) in cases {
            let read = TraceContext::parse(text.as_bytes());
            let again =
                read.map(|context| String::from_utf8(context.to_header().to_vec()).unwrap());
            let wanted = flags.map(|flags| format!("00-{TRACE}-{SPAN}-{flags}"));
            assert_eq!(again, wanted, "{name}");
        }
    }

    fn recorded(pairs: &[(&str, &str)]) -> (TraceContext, Fields) {
        let mut fields = pairs.iter().copied().collect();
        let context = TraceContext::extract_or_new(&fields, &IdGenerator::default());
        context.inject(&mut fields);
        (context, fields)
    }

    #[test]
    fn a_recorded_hop_keeps_a_valid_context_and_replaces_an_invalid_one() {
        let parent = format!("00-{TRACE}-{SPAN}-01");
        let whole = [("traceparent", parent.as_str()), ("tracestate", "a=1,,b@c=2 3 ")];
        let (context, fields) = recorded(&whole);
        assert_eq!(
            (context.trace.to_string(), context.span.to_string().as_str()),
            (TRACE.into(), SPAN)
        );
        assert_eq!(fields, whole.into_iter().collect());

        let junk: [&[(&str, &str)]; 4] = [
            &[("accept", "*/*")],
            &[("traceparent", "00-1-2-01"), ("tracestate", "a=1")],
            &[("traceparent", &parent), ("traceparent", &parent), ("tracestate", "a=1")],
            &[("tracestate", "a=1"), ("tracestate", "b=1")],
        ];
        for came in junk {
            let (context, fields) = recorded(came);
            assert_ne!(context.trace.to_string(), TRACE);
            assert_eq!(fields.get_all("traceparent").collect::<Vec<_>>(), [context.to_header()]);
            assert!(!fields.contains("tracestate"), "{fields:?}");
        }
    }

    #[test]
    fn invalid_tracestate_is_dropped_and_traceparent_kept() {
        let parent = format!("00-{TRACE}-{SPAN}-00");
        let members =
            |count: usize| (0..count).map(|n| format!("k{n}=v")).collect::<Vec<_>>().join(",");
        let cases = [
            ("the maximum number", members(32), true),
            ("too many", members(33), false),
            ("a long value", format!("a={}", "v".repeat(256)), true),
            ("a longer one", format!("a={}", "v".repeat(257)), false),
            ("no value", "a=".to_owned(), false),
            ("no key", "=a".to_owned(), false),
            ("no member", "a".to_owned(), false),
            ("upper case", "A=1".to_owned(), false),
            ("twice the same", "a=1,b=1,a=2".to_owned(), false),
            ("two signs", "a=1=2".to_owned(), false),
            ("nothing", " , ".to_owned(), false),
        ];
        for (name, state, stays) in cases {
            let (context, fields) = recorded(&[("traceparent", &parent), ("tracestate", &state)]);
            assert_eq!(context.trace.to_string(), TRACE, "{name}");
            assert_eq!(fields.contains("tracestate"), stays, "{name}");
        }
    }
}

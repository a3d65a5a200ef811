//! Every bound of the edge, in one place.

use std::time::Duration;

use mesh_core::resource::ProxyOptions;

/// Bytes of a header section or of trailers, unless the service sets `max_header_size`.
pub const HEAD_BYTES_MAX: usize = (ProxyOptions::HEADER_KIB as usize) << 10;

/// A header section of this size is within every `max_header_size`.
pub const HEAD_BYTES_MIN: usize = (ProxyOptions::HEADER_KIB_MIN as usize) << 10;

/// Bytes of a request target: what a link can carry.
pub(crate) const TARGET_BYTES_MAX: usize = u16::MAX as usize;

/// Fields of a header section or of trailers. A link takes 1,000, which leaves room for those that
/// routes and agents add.
pub(crate) const HEADERS_MAX: usize = 900;

/// Fields that are parsed without an allocation.
pub(crate) const HEADERS_USUAL: usize = 100;

/// Bytes of one chunk's size line, with its extensions.
pub(crate) const CHUNK_LINE_MAX: usize = 4 << 10;

/// Bytes of a size line that each chunk may have, besides two for each byte of its data ...
pub(crate) const CHUNK_LINE_FREE: u64 = 128;

/// ... and bytes beyond that in a whole body (CVE-2023-39326).
pub(crate) const CHUNK_LINES_EXCESS_MAX: u64 = 16 << 10;

/// Bytes of the body of a request that asks for an upgrade.
pub const UPGRADE_BODY_MAX: u64 = 64 << 10;

/// Bytes of further requests taken while one is answered.
pub(crate) const PIPELINED_MAX: usize = 16 << 10;

/// Bytes of one read of a body.
pub(crate) const READ_SIZE: usize = 32 << 10;

/// Room that is left for one read of a body at least.
pub(crate) const READ_LEAST: usize = 8 << 10;

/// Bytes of one read of a head: on the stack, so that a resting connection holds no buffer.
pub(crate) const HEAD_READ_SIZE: usize = 4 << 10;

/// Bytes of an answer gathered before they are written.
pub(crate) const GATHERED_MAX: usize = 16 << 10;

/// From a chunk of this size on, data is written where it lies rather than copied.
pub(crate) const COPIED_MAX: usize = 8 << 10;

/// Interim responses (1xx) of one HTTP/2 stream that wait to be forwarded. Further ones are dropped,
/// also once those that wait hold [`HEAD_BYTES_MAX`].
pub(crate) const INTERIM_WAITING_MAX: usize = 64;

/// For a connection to an application: it is on this host.
pub(crate) const APP_CONNECT: Duration = Duration::from_secs(1);

/// How long an idle connection is reused, unless the application announces less in `Keep-Alive`.
pub(crate) const APP_IDLE: Duration = Duration::from_secs(4);

/// The same for a request that cannot be retried if the application closes the connection just as it
/// is sent. gunicorn closes after 2 s without announcing it.
pub(crate) const APP_IDLE_NO_RETRY: Duration = Duration::from_secs(1);

/// How long before the end of an announced `Keep-Alive` timeout a connection is no longer reused.
pub(crate) const KEEP_ALIVE_MARGIN: Duration = Duration::from_secs(1);

/// How long a connection that belongs to one client connection may be idle. The client's agent closes
/// its own after 75 s and reports that, so this only ends those whose report was lost.
pub(crate) const APP_IDLE_BOUND: Duration = Duration::from_secs(90);

/// Client connections for which one pool holds idle connections of their own.
pub(crate) const APP_BOUND_MAX: usize = 8_192;

/// How often a client that has shut down its sending side is checked for having closed altogether.
pub(crate) const HALF_CLOSED_CHECK: Duration = Duration::from_secs(1);

/// The first check comes this soon, because `close` sends its FIN before it releases the socket.
pub(crate) const HALF_CLOSED_FIRST_CHECK: Duration = Duration::from_millis(5);

/// How long the rest of a request body is discarded after its response, and how long the client may
/// pause meanwhile: nginx's `lingering_time` and `lingering_timeout`.
pub(crate) const DISCARD_TIME: Duration = Duration::from_secs(30);
pub(crate) const DISCARD_PAUSE: Duration = Duration::from_secs(5);

/// How long an upload may stand still after its response has ended. It is cut off within twice this time.
pub(crate) const LATE_UPLOAD_PAUSE: Duration = Duration::from_secs(15);

/// Idle connections kept for one application: as many as it answered at once shortly before, or the
/// next burst would pay for connecting anew.
pub(crate) const APP_IDLE_MAX: usize = 512;

/// A connection on which nothing came for so long gives the memory back that it kept for the next
/// request.
pub(crate) const PAUSE: Duration = Duration::from_secs(1);

/// Connections of a worker that keep memory for the next request.
pub(crate) const PLACES_MAX: usize = 128;

/// A connection closed before its request was read lingers so long, lest the answer be lost; one of
/// HTTP/2 lingers as long after the last that its client sent.
pub(crate) const LINGER: Duration = Duration::from_secs(1);

/// Bytes thrown away while it lingers ...
pub(crate) const LINGER_BYTES_MAX: usize = 1 << 20;

/// ... where each read counts as so many at least, or a client could go on for days.
pub(crate) const LINGER_READ_LEAST: usize = 1 << 10;

/// HTTP/2: bytes of a frame's payload, as agreed by saying nothing (RFC 9113 §6.5.2).
pub(crate) const FRAME_MAX: usize = 16 << 10;

/// Bytes of one decoded string: more than any header section may have.
pub(crate) const STRING_BYTES_MAX: usize = 2 * ((ProxyOptions::HEADER_KIB_MAX as usize) << 10);

/// The average size below which the frames of one header block are a flood (CVE-2024-30255).
pub(crate) const BLOCK_FRAME_LEAST: usize = 4 << 10;

/// Bytes of the table that fields are decoded with, as agreed by saying nothing.
pub(crate) const TABLE_BYTES_MAX: usize = 4 << 10;

/// Streams that a client may have open at once, unless the service sets `max_concurrent_streams`.
pub(crate) const STREAMS_MAX: usize = ProxyOptions::STREAMS as usize;

/// Bytes that may come on a stream before somebody takes them, as agreed by saying nothing. This
/// and the number of streams bound what a connection holds of bodies: 63 MiB of a client's, 16 MiB
/// of an application's.
pub(crate) const STREAM_WINDOW: u32 = 65_535;

/// Bytes that may be on their way on all streams of a connection. They are allowed anew as they
/// come, whoever takes them: bodies that nobody reads hold up no other.
pub(crate) const CONNECTION_WINDOW: u32 = 1 << 20;

/// Streams that ended and are remembered, for frames may still be on their way.
pub(crate) const ENDED_MAX: usize = 128;

/// Bytes of frames gathered before they are written; control frames and heads may exceed it.
pub(crate) const WINDOW_GATHERED_MAX: usize = 64 << 10;

/// Bytes that wait for a client that does not read: nothing more is read from it then.
pub(crate) const OWED_MAX: usize = 256 << 10;

/// Bytes that one stream is let to gather at a time while others wait.
pub(crate) const SHARE: usize = 32 << 10;

/// From a part of this size on, data is neither copied out of what was read nor into what is
/// written.
pub(crate) const SLICED_LEAST: usize = 4 << 10;

/// Parts written at once.
pub(crate) const SLICES_MAX: usize = 32;

/// Bytes of one read while no frame is cut: on the stack, so that a waiting connection holds none.
pub(crate) const FRAMES_READ_SIZE: usize = 16 << 10;

/// Reads, and rounds of reading, answering and writing, before other tasks have their turn.
pub(crate) const ROUNDS_MAX: usize = 8;

/// Frames beyond need (pings, settings, priorities, windows, empty data, unknown ones) that are
/// taken at once.
pub(crate) const IDLE_FRAMES_MAX: u32 = 1_000;

/// How many of them become allowed again every second, and by every frame that carries a message.
pub(crate) const IDLE_FRAMES_A_SECOND: u32 = 100;
pub(crate) const IDLE_FRAMES_A_FRAME: u32 = 8;

/// Data from this size on may still come on a stream that this side ended; less counts as a frame
/// beyond need.
pub(crate) const LATE_DATA_LEAST: u32 = 256;

/// A stream that its client gives up before its answer, and sooner after it was opened, is one of
/// those that follow. Later it was one of the few that may be open at once, like any call whose
/// caller waits no longer.
pub(crate) const RAPID_RESET: Duration = Duration::from_millis(100);

/// Such streams that are taken at once (CVE-2023-44487), and how many become allowed again every
/// second; an answer allows one. A hundred callers that wait 50 ms for an application that hangs
/// give up 2,000 a second. It is half of what a link takes, which the callers of a host share.
pub(crate) const RESETS_MAX: u32 = 2_500;
pub(crate) const RESETS_A_SECOND: u32 = 2_500;

/// A stream that ended by what its client did wrong counts as so many: 208 are taken at once.
pub(crate) const FAULT_RESETS: u32 = 12;

/// How long the other side may let a stream wait for room that it has hardly given any ...
pub(crate) const WINDOW_STALL: Duration = Duration::from_secs(30);

/// ... which is less than this ...
pub(crate) const WINDOW_GIVEN_LEAST: usize = 16 << 10;

/// ... and how long one that took as much may pause: a consumer that is busy is no attack.
pub(crate) const PAUSED_MAX: Duration = Duration::from_secs(3600);

/// How long a transport may take no byte of what waits.
pub(crate) const WRITE_STALL: Duration = Duration::from_secs(30);

/// How long requests on their way are waited for once the connection is to end.
pub(crate) const DRAIN: Duration = Duration::from_secs(1);

/// HTTP/2 connections of one caller to one application that take streams: enough for the highest
/// `max_concurrent_streams` if the application allows the usual 100 on each.
pub(crate) const APP_CONNECTIONS_MAX: usize = 128;

/// All of them. One that the application drains lasts as long as its longest stream, which may be
/// days, while it drains the next ones every few minutes.
pub(crate) const APP_CONNECTIONS_ALL_MAX: usize = 384;

/// For an application to greet by HTTP/2: it may pause, though the kernel has accepted. Less than a
/// request waits, so that who connected hears of it. Calls that have less time share one connection
/// meanwhile.
pub(crate) const APP_GREETING: Duration = Duration::from_secs(4);

/// Streams that are opened on one of them, whatever more the application takes.
pub(crate) const APP_STREAMS_MAX: usize = 256;

/// How long a request waits for a stream to become free.
pub(crate) const APP_STREAM_WAIT: Duration = Duration::from_secs(5);

/// After this an idle connection of HTTP/2 to an application is closed.
pub(crate) const APP_REST: Duration = Duration::from_secs(60);

/// How long the rest of a head from an application may take.
pub(crate) const APP_HEAD: Duration = Duration::from_secs(10);

/// How often a request is sent that the application surely has not looked at.
pub(crate) const APP_TRIES_MAX: usize = 3;

//! HTTP/2 stream and connection errors.

/// An error code (RFC 9113 §7).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum H2ErrorCode {
    NoError,
    Protocol,
    Internal,
    FlowControl,
    StreamClosed,
    FrameSize,
    RefusedStream,
    Cancel,
    Compression,
    EnhanceYourCalm,
    /// A code without special handling.
    Other(u32),
}

impl H2ErrorCode {
    pub(super) fn from_number(number: u32) -> Self {
        match number {
            0x0 => Self::NoError,
            0x1 => Self::Protocol,
            0x2 => Self::Internal,
            0x3 => Self::FlowControl,
            0x5 => Self::StreamClosed,
            0x6 => Self::FrameSize,
            0x7 => Self::RefusedStream,
            0x8 => Self::Cancel,
            0x9 => Self::Compression,
            0xb => Self::EnhanceYourCalm,
            other => Self::Other(other),
        }
    }

    pub(super) fn number(self) -> u32 {
        match self {
            Self::NoError => 0x0,
            Self::Protocol => 0x1,
            Self::Internal => 0x2,
            Self::FlowControl => 0x3,
            Self::StreamClosed => 0x5,
            Self::FrameSize => 0x6,
            Self::RefusedStream => 0x7,
            Self::Cancel => 0x8,
            Self::Compression => 0x9,
            Self::EnhanceYourCalm => 0xb,
            Self::Other(other) => other,
        }
    }
}

/// A protocol error by the peer, and its scope.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum H2Error {
    /// A connection error.
    Connection { code: H2ErrorCode, reason: &'static str },
    /// A stream error.
    Stream { id: u32, code: H2ErrorCode, reason: &'static str },
}

impl H2Error {
    pub(super) const fn connection(code: H2ErrorCode, reason: &'static str) -> Self {
        Self::Connection { code, reason }
    }

    pub(super) const fn stream(id: u32, code: H2ErrorCode, reason: &'static str) -> Self {
        Self::Stream { id, code, reason }
    }
}

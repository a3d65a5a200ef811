//! Hand-built ClientHellos, valid and invalid (RFC 8446 §4.1.2).

/// The contents of a ClientHello.
#[derive(Clone, Debug)]
pub(super) struct Hello {
    /// The `server_name` extension.
    pub(super) name: Option<Vec<u8>>,
    /// The `alpn` extension.
    pub(super) protocols: Vec<&'static [u8]>,
    /// The `supported_versions` extension.
    pub(super) versions: Vec<[u8; 2]>,
    /// Whether it resumes a nonexistent session with early data.
    pub(super) early: bool,
}

impl Hello {
    /// Creates a ClientHello that the agent accepts.
    pub(super) fn good(name: &str) -> Self {
        Self {
            name: Some(name.as_bytes().to_vec()),
            protocols: vec![b"mesh/1"],
            versions: vec![[3, 4]],
            early: false,
        }
    }

    /// Encodes the handshake message.
    pub(super) fn message(&self) -> Vec<u8> {
        let mut extensions = Vec::new();
        let mut add = |kind: u16, content: Vec<u8>| {
            extensions.extend(kind.to_be_bytes());
            extensions.extend(u16_prefixed(&content));
        };
        if let Some(name) = &self.name {
            add(0, u16_prefixed(&[vec![0], u16_prefixed(name)].concat()));
        }
        add(10, u16_prefixed(&[0, 0x1d]));
        add(13, u16_prefixed(&[4, 3, 8, 4]));
        if !self.protocols.is_empty() {
            let all: Vec<u8> = self.protocols.iter().flat_map(|name| u8_prefixed(name)).collect();
            add(16, u16_prefixed(&all));
        }
        if !self.versions.is_empty() {
            add(43, u8_prefixed(&self.versions.concat()));
        }
        add(45, u8_prefixed(&[1]));
        add(51, u16_prefixed(&[vec![0, 0x1d], u16_prefixed(&[9; 32])].concat()));
        if self.early {
            add(42, Vec::new());
            let ticket = [u16_prefixed(&[7; 64]), vec![0; 4]].concat();
            add(41, [u16_prefixed(&ticket), u16_prefixed(&u8_prefixed(&[5; 32]))].concat());
        }
        let body = [
            vec![3, 3],
            vec![1; 32],
            u8_prefixed(&[2; 32]),
            u16_prefixed(&[0x13, 1, 0x13, 2, 0x13, 3]),
            u8_prefixed(&[0]),
            u16_prefixed(&extensions),
        ];
        message(&body.concat())
    }

    /// Encodes the handshake message in as many records as it needs.
    pub(super) fn bytes(&self) -> Vec<u8> {
        self.message().chunks(16 << 10).flat_map(|part| record(22, part)).collect()
    }
}

/// Builds a record with the content type `kind`.
pub(super) fn record(kind: u8, content: &[u8]) -> Vec<u8> {
    [vec![kind, 3, 1], u16_prefixed(content)].concat()
}

/// Builds a `client_hello` handshake message.
fn message(body: &[u8]) -> Vec<u8> {
    let len = u32::try_from(body.len()).unwrap().to_be_bytes();
    [&[1], &len[1..], body].concat()
}

/// Prefixes `content` with a two-byte length.
fn u16_prefixed(content: &[u8]) -> Vec<u8> {
    let len = u16::try_from(content.len()).unwrap().to_be_bytes();
    [&len, content].concat()
}

/// Prefixes `content` with a one-byte length.
fn u8_prefixed(content: &[u8]) -> Vec<u8> {
    [&[u8::try_from(content.len()).unwrap()], content].concat()
}

/// Builds the hello of 1990s browsers: SSL 2.0 framing that offers SSL 3.0.
pub(super) fn ssl2() -> Vec<u8> {
    let body = [&[1, 3, 0, 0, 9, 0, 0, 0, 16][..], &[0, 0, 4, 1, 0, 128, 0, 0, 10], &[6; 16]];
    let body = body.concat();
    [vec![0x80, u8::try_from(body.len()).unwrap()], body].concat()
}

/// Builds an SSL 3.0 hello, which has no extensions.
pub(super) fn ssl3() -> Vec<u8> {
    let body = [vec![3, 0], vec![1; 32], vec![0], u16_prefixed(&[0, 4, 0, 5]), u8_prefixed(&[0])];
    let mut bytes = record(22, &message(&body.concat()));
    bytes[2] = 0;
    bytes
}

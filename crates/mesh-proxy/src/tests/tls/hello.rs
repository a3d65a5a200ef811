//! ClientHellos made by hand, good ones and others (RFC 8446 §4.1.2).

/// What a hello says.
#[derive(Clone, Debug)]
pub(super) struct Hello {
    /// The content of its `server_name`.
    pub(super) name: Option<Vec<u8>>,
    /// Its `alpn`.
    pub(super) protocols: Vec<&'static [u8]>,
    /// Its `supported_versions`.
    pub(super) versions: Vec<[u8; 2]>,
    /// Whether it resumes a session that never was, with early data.
    pub(super) early: bool,
}

impl Hello {
    /// One that the agent would go on with.
    pub(super) fn good(name: &str) -> Self {
        Self {
            name: Some(name.as_bytes().to_vec()),
            protocols: vec![b"mesh/1"],
            versions: vec![[3, 4]],
            early: false,
        }
    }

    /// Its handshake message.
    pub(super) fn message(&self) -> Vec<u8> {
        let mut extensions = Vec::new();
        let mut add = |kind: u16, content: Vec<u8>| {
            extensions.extend(kind.to_be_bytes());
            extensions.extend(long(&content));
        };
        if let Some(name) = &self.name {
            add(0, long(&[vec![0], long(name)].concat()));
        }
        add(10, long(&[0, 0x1d]));
        add(13, long(&[4, 3, 8, 4]));
        if !self.protocols.is_empty() {
            let all: Vec<u8> = self.protocols.iter().flat_map(|name| short(name)).collect();
            add(16, long(&all));
        }
        if !self.versions.is_empty() {
            add(43, short(&self.versions.concat()));
        }
        add(45, short(&[1]));
        add(51, long(&[vec![0, 0x1d], long(&[9; 32])].concat()));
        if self.early {
            add(42, Vec::new());
            let ticket = [long(&[7; 64]), vec![0; 4]].concat();
            add(41, [long(&ticket), long(&short(&[5; 32]))].concat());
        }
        let body = [
            vec![3, 3],
            vec![1; 32],
            short(&[2; 32]),
            long(&[0x13, 1, 0x13, 2, 0x13, 3]),
            short(&[0]),
            long(&extensions),
        ];
        message(&body.concat())
    }

    /// The same in one record, or as many as it takes.
    pub(super) fn bytes(&self) -> Vec<u8> {
        self.message().chunks(16 << 10).flat_map(|part| record(22, part)).collect()
    }
}

/// A record of content `kind`.
pub(super) fn record(kind: u8, content: &[u8]) -> Vec<u8> {
    [vec![kind, 3, 1], long(content)].concat()
}

/// A handshake message of kind `client_hello`.
fn message(body: &[u8]) -> Vec<u8> {
    let len = u32::try_from(body.len()).unwrap().to_be_bytes();
    [&[1], &len[1..], body].concat()
}

/// `content` after its length in two bytes.
fn long(content: &[u8]) -> Vec<u8> {
    let len = u16::try_from(content.len()).unwrap().to_be_bytes();
    [&len, content].concat()
}

/// `content` after its length in one byte.
fn short(content: &[u8]) -> Vec<u8> {
    [&[u8::try_from(content.len()).unwrap()], content].concat()
}

/// What browsers of the nineties sent: SSL 2.0's framing, offering SSL 3.0.
pub(super) fn ssl2() -> Vec<u8> {
    let body = [&[1, 3, 0, 0, 9, 0, 0, 0, 16][..], &[0, 0, 4, 1, 0, 128, 0, 0, 10], &[6; 16]];
    let body = body.concat();
    [vec![0x80, u8::try_from(body.len()).unwrap()], body].concat()
}

/// A hello of SSL 3.0, which knows no extensions.
pub(super) fn ssl3() -> Vec<u8> {
    let body = [vec![3, 0], vec![1; 32], vec![0], long(&[0, 4, 0, 5]), short(&[0])];
    let mut bytes = record(22, &message(&body.concat()));
    bytes[2] = 0;
    bytes
}

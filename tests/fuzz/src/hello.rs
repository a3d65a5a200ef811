//! A reference parser for the TLS ClientHello, written from RFC 8446 §4.1.2, §4.2 and §5.1.

/// The fields of a complete ClientHello.
#[derive(Debug, Default)]
pub struct Hello {
    /// The first name of type `host_name` (RFC 6066 §3).
    pub name: Option<Vec<u8>>,
    /// The ALPN protocols (RFC 7301 §3.1).
    pub protocols: Option<Vec<Vec<u8>>>,
    /// The number of bytes consumed, including record headers.
    pub taken: usize,
}

/// The result of parsing the start of the input.
#[derive(Debug)]
pub enum Found {
    /// A completely framed hello, or `None` if its contents are malformed.
    Whole(Option<Hello>),
    /// A possible prefix of a hello.
    Part,
    /// Not a hello.
    Other,
}

/// Reassembles records until the message is complete, and parses it.
pub fn read(bytes: &[u8]) -> Found {
    let (mut message, mut at) = (Vec::new(), 0);
    loop {
        let rest = &bytes[at..];
        if let [1, a, b, c, body @ ..] = &message[..] {
            let len = usize::from(*a) << 16 | usize::from(*b) << 8 | usize::from(*c);
            if let Some(body) = body.get(..len) {
                let hello = content(body).map(|hello| Hello { taken: at, ..hello });
                return Found::Whole(hello);
            }
        }
        let is_hello = message.first().is_none_or(|kind| *kind == 1);
        if !is_hello || rest.first().is_some_and(|kind| *kind != 22) {
            return Found::Other;
        }
        let [_, _, _, high, low, after @ ..] = rest else { return Found::Part };
        let len = usize::from(*high) << 8 | usize::from(*low);
        let Some(part) = after.get(..len) else { return Found::Part };
        message.extend_from_slice(part);
        at += 5 + len;
    }
}

fn content(body: &[u8]) -> Option<Hello> {
    let mut rest = body.get(34..)?;
    take(&mut rest, 1)?;
    take(&mut rest, 2)?;
    take(&mut rest, 1)?;
    let mut hello = Hello::default();
    if rest.is_empty() {
        return Some(hello);
    }
    let mut extensions = take(&mut rest, 2)?;
    while let [a, b, after @ ..] = extensions {
        let kind = u16::from_be_bytes([*a, *b]);
        extensions = after;
        let mut content = take(&mut extensions, 2)?;
        match kind {
            0 => {
                let mut names = take(&mut content, 2)?;
                // Stop at any other name type, because its format is unknown.
                while let [0, after @ ..] = names {
                    names = after;
                    let name = take(&mut names, 2)?;
                    hello.name.get_or_insert_with(|| name.to_vec());
                }
            }
            16 => {
                let mut all = take(&mut content, 2)?;
                let list = hello.protocols.insert(Vec::new());
                while !all.is_empty() {
                    list.push(take(&mut all, 1)?.to_vec());
                }
            }
            _ => {}
        }
    }
    (extensions.is_empty() && rest.is_empty()).then_some(hello)
}

/// Takes a vector with a length prefix of `size` bytes.
fn take<'a>(bytes: &mut &'a [u8], size: usize) -> Option<&'a [u8]> {
    let (len, rest) = bytes.split_at_checked(size)?;
    let len = len.iter().fold(0, |len, byte| len << 8 | usize::from(*byte));
    let (content, rest) = rest.split_at_checked(len)?;
    *bytes = rest;
    Some(content)
}

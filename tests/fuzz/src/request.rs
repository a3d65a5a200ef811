//! A fuzz input that holds a request and a policy file: a request line such as `GET /a?b=c`, one
//! line per header, a blank line, and the policy.

use mesh_core::access::HttpRequest;
use mesh_core::path::canonical;
use mesh_core::route::RouteRequest;

/// The request part of a fuzz input.
#[derive(Debug)]
pub struct FuzzRequest<'a> {
    pub method: &'a str,
    /// The path in canonical form.
    pub path: String,
    pub query: Option<&'a str>,
    pub headers: Vec<(&'a str, &'a [u8])>,
}

impl FuzzRequest<'_> {
    /// Returns the request as route matching sees it, sent by `caller`.
    pub fn request<'a>(&'a self, caller: &'a mesh_core::identity::SpiffeId) -> RouteRequest<'a> {
        let http = HttpRequest { method: self.method, path: &self.path, headers: &self.headers };
        RouteRequest { caller, http, query: self.query }
    }
}

/// Splits `data` into a request and a policy. Returns `None` if it is malformed or the proxy would
/// reject the path.
pub fn read(data: &[u8]) -> Option<(FuzzRequest<'_>, &[u8])> {
    let end = data.windows(2).position(|two| two == b"\n\n")?;
    let mut lines = data[..end].split(|b| *b == b'\n');
    let (method, target) = std::str::from_utf8(lines.next()?).ok()?.split_once(' ')?;
    let (path, query) = match target.split_once('?') {
        Some((path, query)) => (path, Some(query)),
        None => (target, None),
    };
    let header = |line: &'_ [u8]| line.iter().position(|b| *b == b':');
    let headers = lines.map(|line| {
        let colon = header(line)?;
        Some((std::str::from_utf8(&line[..colon]).ok()?, line[colon + 1..].trim_ascii()))
    });
    let path = canonical(path).ok()?.into_owned();
    let asked = FuzzRequest { method, path, query, headers: headers.collect::<Option<_>>()? };
    Some((asked, &data[end + 2..]))
}

//! A request and a file of policy in one row of bytes: a line such as `GET /a?b=c`, a line for each
//! header, a blank one, and the policy.

use mesh_core::access::HttpRequest;
use mesh_core::path::canonical;
use mesh_core::route::RouteRequest;

/// The request.
#[derive(Debug)]
pub struct Asked<'a> {
    pub method: &'a str,
    /// In canonical form.
    pub path: String,
    pub query: Option<&'a str>,
    pub headers: Vec<(&'a str, &'a [u8])>,
}

impl Asked<'_> {
    /// The same as routes look at it, from `caller`.
    pub fn request<'a>(&'a self, caller: &'a mesh_core::identity::SpiffeId) -> RouteRequest<'a> {
        let http = HttpRequest { method: self.method, path: &self.path, headers: &self.headers };
        RouteRequest { caller, http, query: self.query }
    }
}

/// The request and the policy in `data`; none where the proxy would refuse the path.
pub fn read(data: &[u8]) -> Option<(Asked<'_>, &[u8])> {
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
    let asked = Asked { method, path, query, headers: headers.collect::<Option<_>>()? };
    Some((asked, &data[end + 2..]))
}

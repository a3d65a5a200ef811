//! The gateway's two cookies (RFC 6265).

use mesh_http::message::Fields;

/// The size of name and value above which browsers drop a cookie.
pub(super) const COOKIE_BYTES_MAX: usize = 4096;

/// The names of a site's cookies.
pub(super) struct Cookies {
    /// Holds the encrypted session.
    pub(super) session: &'static str,
    /// Holds a random value that ties a login to the browser that began it. All tabs share it.
    pub(super) browser: &'static str,
}

impl Cookies {
    /// Browsers let neither another subdomain nor a plaintext page set a `__Host-` cookie.
    pub(super) const SECURE: Self =
        Self { session: "__Host-mesh-session", browser: "__Host-mesh-login" };
    pub(super) const PLAINTEXT: Self = Self { session: "mesh-session", browser: "mesh-login" };

    /// Removes both cookies from a request and keeps all others.
    pub(super) fn remove(&self, fields: &mut Fields) {
        let is_ours =
            |pair: &[u8]| value_of(pair, self.session).or(value_of(pair, self.browser)).is_some();
        if !pairs(fields).any(is_ours) {
            return;
        }
        let others: Vec<_> = pairs(fields).filter(|pair| !is_ours(pair)).collect();
        match others.join(&b';').trim_ascii() {
            [] => fields.remove("cookie"),
            others => fields.set("cookie", others),
        }
    }
}

/// Returns the value of the first cookie called `name`.
pub(super) fn find<'a>(fields: &'a Fields, name: &str) -> Option<&'a [u8]> {
    pairs(fields).find_map(|pair| value_of(pair, name))
}

/// Sets a cookie in a response. A lifetime of zero deletes it.
pub(super) fn set(fields: &mut Fields, name: &str, value: &str, lifetime_ms: u64) {
    let secure = if name.starts_with("__Host-") { "; Secure" } else { "" };
    let age = lifetime_ms.div_ceil(1000);
    let cookie = format!("{name}={value}; Path=/; Max-Age={age}; HttpOnly; SameSite=Lax{secure}");
    fields.set("set-cookie", cookie.as_bytes());
}

fn pairs(fields: &Fields) -> impl Iterator<Item = &[u8]> {
    fields.get_all("cookie").flat_map(|header| header.split(|byte| *byte == b';'))
}

fn value_of<'a>(pair: &'a [u8], name: &str) -> Option<&'a [u8]> {
    pair.trim_ascii().strip_prefix(name.as_bytes())?.strip_prefix(b"=")
}

//! Undoes a route's rewrite in the redirects and cookies of its response, like nginx's
//! `proxy_redirect`, `proxy_cookie_path` and `proxy_cookie_domain`.

use mesh_core::path::host_and_port;
use mesh_core::policy::PathMatch;
use mesh_core::resource::Rewrite;
use mesh_core::url::UrlParts;
use mesh_http::message::Fields;

/// Maps the application's URLs to the client's. The prefixes end without a slash.
#[derive(Debug)]
pub(super) struct ReverseRewrite<'a> {
    public_prefix: &'a str,
    own_prefix: &'a str,
    public_authority: &'a str,
    own_authority: &'a str,
    /// Whether the application receives the public prefix, and so may have added it.
    knows_prefix: bool,
}

impl<'a> ReverseRewrite<'a> {
    pub(super) fn new(
        rewrite: &'a Rewrite, matched: &'a PathMatch, authority: &'a str, knows_prefix: bool,
    ) -> Self {
        let public_prefix = match matched {
            PathMatch::Exact(path) | PathMatch::Prefix(path) if rewrite.path_prefix.is_some() => {
                path
            }
            _ => "",
        };
        Self {
            public_prefix: public_prefix.trim_end_matches('/'),
            own_prefix: rewrite.path_prefix.as_deref().unwrap_or_default().trim_end_matches('/'),
            public_authority: authority,
            own_authority: rewrite.host.as_deref().unwrap_or(authority),
            knows_prefix,
        }
    }

    /// Unless `is_full`, changes only the redirects that name the application's own host.
    pub(super) fn apply(&self, fields: &mut Fields, is_full: bool) {
        let own_origin = format!("http://{}/", self.own_authority);
        let is_own = |name, text: &str| match name {
            "location" => text.starts_with(&own_origin),
            "refresh" => text.split_once('=').is_some_and(|(_, url)| url.starts_with(&own_origin)),
            _ => false,
        };
        for name in ["location", "content-location", "refresh", "set-cookie"] {
            let values = Vec::from_iter(fields.get_all(name).map(|value| {
                let text = str::from_utf8(value).ok().filter(|text| is_full || is_own(name, text));
                let mapped = text.and_then(|text| match name {
                    "set-cookie" => self.cookie(text),
                    "refresh" => self.refresh(text),
                    _ => self.url(text),
                });
                mapped.map_or_else(|| value.to_vec(), String::into_bytes)
            }));
            fields.remove(name);
            for value in values {
                if let Err(error) = fields.append(name.as_bytes(), &value) {
                    tracing::debug!(%error, name, "cannot rewrite a response header");
                }
            }
        }
    }

    fn url(&self, text: &str) -> Option<String> {
        if text.starts_with('/') && !text.starts_with("//") {
            return self.path(text);
        }
        let absolute =
            if text.starts_with("//") { format!("http:{text}") } else { text.to_owned() };
        let url = UrlParts::split(&absolute)?;
        let is_https = url.scheme.eq_ignore_ascii_case("https");
        let (host, port) = url.host_and_port().ok()?;
        // An application without TLS often adds the port that it listens on.
        let is_own = |authority| {
            host_and_port(authority).is_ok_and(|(own, own_port)| {
                own == host
                    && (!is_https || port.is_none_or(|port| port.get() == 443) || port == own_port)
            })
        };
        if !(is_https || url.scheme.eq_ignore_ascii_case("http"))
            || !(is_own(self.own_authority) || is_own(self.public_authority))
        {
            return None;
        }
        let rest = absolute.split_once("://")?.1.strip_prefix(url.authority)?;
        let path = self.path(&format!("/{}", rest.strip_prefix('/').unwrap_or(rest)))?;
        // Without a scheme, the client keeps its own.
        let keeps_https = is_https && is_own(self.public_authority);
        Some(if keeps_https { format!("https://{}{path}", self.public_authority) } else { path })
    }

    fn path(&self, path: &str) -> Option<String> {
        let mapped = match self.knows_prefix && strip_prefix(self.public_prefix, path).is_some() {
            true => path.to_owned(),
            false => format!("{}{}", self.public_prefix, strip_prefix(self.own_prefix, path)?),
        };
        // Browsers read two slashes as the start of another host, and skip tabs between them.
        Some(format!("/{}", mapped.trim_start_matches(['/', '\\', '\t'])))
    }

    fn refresh(&self, text: &str) -> Option<String> {
        let (delay, url) = text.split_once('=')?;
        Some(format!("{delay}={}", self.url(url.trim_matches([' ', '\'', '"']))?))
    }

    fn cookie(&self, text: &str) -> Option<String> {
        let mut parts = text.split(';');
        // Browsers accept such a cookie only for the whole host.
        let mut cookie = parts.next().filter(|pair| !pair.starts_with("__Host-"))?.to_owned();
        let (own_host, _) = host_and_port(self.own_authority).ok()?;
        for attribute in parts {
            let (name, value) = attribute.split_once('=').unwrap_or((attribute, ""));
            let value = value.trim();
            match name.trim().to_ascii_lowercase().as_str() {
                "path" if value.starts_with('/') => {
                    let covers_all = strip_prefix(value.trim_end_matches('/'), self.own_prefix);
                    let path = self.path(covers_all.map_or(value, |_| self.own_prefix));
                    cookie.extend(["; Path=", path.as_deref().unwrap_or(value)]);
                }
                "domain"
                    if self.own_authority != self.public_authority
                        && value.trim_start_matches('.').eq_ignore_ascii_case(&own_host) => {}
                _ => cookie.extend([";", attribute]),
            }
        }
        Some(cookie)
    }
}

fn strip_prefix<'a>(prefix: &str, path: &'a str) -> Option<&'a str> {
    path.strip_prefix(prefix).filter(|rest| rest.is_empty() || rest.starts_with(['/', '?', '#']))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mapped(from: &str, to: &str, name: &str, value: &str) -> String {
        let rewrite = Rewrite { path_prefix: Some(to.into()), host: Some("app.internal".into()) };
        let mut fields = Fields::from_iter([(name, value)]);
        let matched = PathMatch::Prefix(from.to_owned());
        ReverseRewrite::new(&rewrite, &matched, "shop.test", false).apply(&mut fields, true);
        String::from_utf8_lossy(fields.get(name).unwrap_or_default()).into_owned()
    }

    #[test]
    fn redirect_stays_under_the_prefix_and_on_its_host() {
        for (from, to, sent, expected) in [
            ("/app", "/", "/login?next=/", "/app/login?next=/"),
            ("/app", "/", "/app", "/app/app"),
            ("/app", "/", "http://shop.test:8081/dir/#a", "/app/dir/#a"),
            ("/app", "/", "//app.internal", "/app/"),
            ("/app", "/", "https://shop.test/a", "https://shop.test/app/a"),
            ("/app", "/", "https://shop.test:8443/a", "https://shop.test:8443/a"),
            ("/app", "/", "https://idp.test/a", "https://idp.test/a"),
            ("/app", "/", "login?to=http://shop.test/", "login?to=http://shop.test/"),
            ("/app", "/v1", "/v10", "/v10"),
            ("/", "/v1", "/v1//evil.test", "/evil.test"),
            ("/", "/v1", "/v1?a", "/?a"),
        ] {
            assert_eq!(mapped(from, to, "location", sent), expected);
        }
        assert_eq!(mapped("/app", "/", "refresh", "0; url=/a"), "0; url=/app/a");
    }

    #[test]
    fn cookie_reaches_the_application_again() {
        for (to, sent, expected) in [
            ("/", "path=/; path=/; Secure", "path=/; Path=/app; Secure"),
            ("/", "a=1; Path=/admin/; Domain=.app.internal", "a=1; Path=/app/admin/"),
            ("/v1/ui", "a=1; Path=/v1", "a=1; Path=/app"),
            ("/", "__Host-a=1; Path=/", "__Host-a=1; Path=/"),
        ] {
            assert_eq!(mapped("/app", to, "set-cookie", sent), expected);
        }
    }
}

//! The directives that apply in a block, by nginx's inheritance, and what kind each one is.

use super::config::Directive;
use super::notes::{Gap, Notes};

/// Other modules read these.
const TRANSLATED: &str = "add_header alias allow auth_basic auth_basic_user_file \
    client_max_body_size default_type deny fastcgi_pass gzip if internal limit_except limit_req \
    limit_req_zone listen location proxy_buffering proxy_cookie_path proxy_hide_header proxy_pass \
    proxy_read_timeout proxy_redirect proxy_request_buffering proxy_set_header return rewrite root \
    satisfy scgi_pass server server_name ssl ssl_certificate ssl_certificate_key \
    ssl_client_certificate ssl_crl ssl_verify_client try_files upstream uwsgi_pass";

/// These tune nginx, or its files and FastCGI, which stay with nginx. A final `_` begins a family.
const TUNING: &str = "access_log aio autoindex autoindex_ chunked_transfer_encoding \
    client_body_buffer_size client_body_temp_path client_body_timeout client_header_buffer_size \
    client_header_timeout directio error_log etag fastcgi_ gzip_ http2 http2_ \
    ignore_invalid_headers index keepalive_ large_client_header_buffers lingering_ log_ map map_ \
    open_file_ output_buffers proxy_buffer_size proxy_buffers proxy_busy_buffers_size \
    proxy_connect_timeout proxy_headers_hash_ proxy_http_version proxy_max_temp_file_size \
    proxy_send_timeout proxy_socket_keepalive proxy_temp_ reset_timedout_connection resolver \
    resolver_ scgi_ send_timeout sendfile sendfile_ server_names_hash_ server_tokens set \
    ssl_buffer_size ssl_ciphers ssl_dhparam ssl_ecdh_curve ssl_prefer_server_ciphers ssl_protocols \
    ssl_session_ ssl_stapling ssl_stapling_ ssl_trusted_certificate ssl_verify_depth tcp_ types \
    types_ underscores_in_headers uwsgi_ variables_hash_";

/// These change responses or their speed, and refuse nothing for good.
const WITHOUT_EQUIVALENT: &str = "absolute_redirect brotli brotli_ charset charset_ error_page \
    expires geo http3 limit_conn limit_conn_ limit_rate limit_rate_ limit_req_ mirror \
    port_in_redirect proxy_cache proxy_cache_ proxy_cookie_ proxy_ignore_ proxy_intercept_errors \
    proxy_next_ proxy_no_cache proxy_pass_header real_ip_ server_name_in_redirect sub_filter \
    sub_filter_";

/// A block and those around it, the innermost first.
#[derive(Clone, Default)]
pub(super) struct Scope<'a>(Vec<&'a [Directive]>);

impl<'a> Scope<'a> {
    pub(super) fn inside(&self, block: &'a [Directive]) -> Self {
        Self([&[block], &self.0[..]].concat())
    }

    /// Returns the directives of the innermost block with one of `names`.
    pub(super) fn own(&self, names: &[&str]) -> Vec<&'a Directive> {
        named(self.0.first().copied().unwrap_or_default(), names)
    }

    /// A block inherits the directives with `names` only if it has none of them.
    pub(super) fn all(&self, names: &[&str]) -> Vec<&'a Directive> {
        self.0
            .iter()
            .map(|block| named(block, names))
            .find(|all| !all.is_empty())
            .unwrap_or_default()
    }

    pub(super) fn get(&self, name: &str) -> Option<&'a Directive> {
        self.all(&[name]).pop()
    }

    pub(super) fn has(&self, name: &str, value: &str) -> bool {
        self.get(name).is_some_and(|directive| directive.arg(0).eq_ignore_ascii_case(value))
    }
}

pub(super) fn named<'a>(block: &'a [Directive], names: &[&str]) -> Vec<&'a Directive> {
    block.iter().filter(|directive| names.contains(&&*directive.name)).collect()
}

/// Notes the directives of `block` that no module reads. Returns those that might refuse a request,
/// which any unknown one might.
pub(super) fn review(block: &[Directive], notes: &mut Notes) -> Vec<Gap> {
    let mut gaps = Vec::new();
    for directive in block {
        let name = directive.name.as_str();
        let is_in = |list: &str| {
            let is_named =
                |entry: &str| entry == name || entry.ends_with('_') && name.starts_with(entry);
            list.split_whitespace().any(is_named)
        };
        if is_in(TRANSLATED) {
            continue;
        } else if is_in(TUNING) {
            notes.unneeded.insert(name.to_owned());
        } else if is_in(WITHOUT_EQUIVALENT) {
            notes.differs(directive, "it is left out");
        } else {
            gaps.push(Gap::new(
                directive,
                match name {
                    "auth_request" => "give the service an `authorize` key",
                    "set_real_ip_from" => "list these proxies in the gateway's forwarded_from",
                    _ => "it is unknown, and might refuse requests",
                },
            ));
        }
    }
    gaps
}

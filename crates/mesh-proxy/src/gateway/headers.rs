//! The headers that change where a request enters the mesh.

use mesh_core::policy::ClientRequest;
use mesh_core::resource::is_forwarding_header;
use mesh_http::message::{Fields, alias_of, name};
use mesh_telemetry::trace::IdGenerator;

use crate::state::model::Site;
use crate::telemetry::client::REQUEST_ID;

const REQUEST_ID_BYTES_MAX: usize = 200;

/// Replaces whatever a client claims about itself with what the gateway has observed. The outbound
/// pipeline removes `x-mesh-*` and other spellings of forwarding headers.
pub(super) fn from_client(fields: &mut Fields, client: &str, scheme: &str, authority: &str) {
    let mut has_reserved_option = false;
    fields.retain(|name, value| {
        has_reserved_option |= name == b"connection" && list_items(value).any(is_reserved_option);
        // CGI turns `Proxy` into the variable HTTP_PROXY (CVE-2016-5385).
        !is_reserved(name) && name != b"proxy"
    });
    // A header that `Connection` lists is hop-by-hop, so the client could have ours removed.
    if has_reserved_option {
        let mut options = Vec::new();
        for value in fields.get_all(name::CONNECTION) {
            let kept: Vec<_> = list_items(value).filter(|item| !is_reserved_option(item)).collect();
            options.push(kept.join(&b','));
        }
        fields.remove(name::CONNECTION);
        options.iter().for_each(|value| append(fields, name::CONNECTION, value));
    }
    append(fields, "x-forwarded-for", client.as_bytes());
    append(fields, "x-forwarded-proto", scheme.as_bytes());
    append(fields, "x-forwarded-host", authority.as_bytes());
    append(fields, "x-real-ip", client.as_bytes());
}

/// Sets the `client_headers` of a site, in place of any spelling that the client has sent.
pub(super) fn describe_client(fields: &mut Fields, site: &Site, request: ClientRequest<'_>) {
    for (name, attribute) in &site.client_headers {
        remove_spellings(fields, name.as_bytes());
        if let Some(value) = attribute.of(request) {
            append(fields, name, value.as_bytes());
        }
    }
}

fn remove_spellings(fields: &mut Fields, name: &[u8]) {
    let alias = alias_of(name);
    let own = alias.as_deref().unwrap_or(name);
    fields.retain(|sent, _| {
        sent.len() != own.len() || alias_of(sent).as_deref().unwrap_or(sent) != own
    });
}

/// Gives the request an ID, unless it has one that is safe in any log and page.
pub(super) fn set_request_id(fields: &mut Fields, ids: &IdGenerator) {
    let is_safe = |id: &[u8]| {
        (1..=REQUEST_ID_BYTES_MAX).contains(&id.len())
            && id.iter().all(|byte| byte.is_ascii_alphanumeric() || b"-_.:=+/@|".contains(byte))
    };
    let (count, are_safe) = fields
        .get_all(REQUEST_ID)
        .fold((0, true), |(count, all), id| (count + 1, all && is_safe(id)));
    match count {
        0 => append(fields, REQUEST_ID, &ids.trace().digits()),
        1 if are_safe => {}
        _ => fields.set(REQUEST_ID, &ids.trace().digits()),
    }
}

fn is_reserved(name: &[u8]) -> bool {
    let is_of_mesh = |name: &[u8]| matches!(name, b"mesh-user" | b"mesh-error" | b"mesh-rule");
    is_forwarding_header(name)
        || name.starts_with(b"mesh") && is_of_mesh(alias_of(name).as_deref().unwrap_or(name))
}

fn is_reserved_option(option: &[u8]) -> bool {
    !option.eq_ignore_ascii_case(b"keep-alive") && is_reserved(&option.to_ascii_lowercase())
}

/// Returns the items of a comma-separated header value.
pub(super) fn list_items(value: &[u8]) -> impl Iterator<Item = &[u8]> {
    value.split(|byte| *byte == b',').map(<[u8]>::trim_ascii)
}

/// Adds a header. Unlike `Fields::set`, it keeps existing values and does not search for them.
#[inline]
pub(super) fn append(fields: &mut Fields, name: &str, value: &[u8]) {
    if let Err(error) = fields.append(name.as_bytes(), value) {
        tracing::debug!(%error, name, "cannot add a header");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(fields: &Fields) -> Vec<String> {
        let line = |(name, value)| format!("{name}: {}", String::from_utf8_lossy(value));
        fields.pairs().map(line).collect()
    }

    #[test]
    fn no_punctuation_hides_a_client_header() {
        let names = ["remote-user", "remote_user", "remote.user", "remote~user", "remote1user"];
        let mut fields = names.map(|name| (name, "a")).into_iter().collect();
        remove_spellings(&mut fields, b"remote-user");
        assert_eq!(lines(&fields), ["remote1user: a"]);
    }

    #[test]
    fn client_can_neither_forge_nor_remove_the_headers_of_the_gateway() {
        let forged = ["x-forwarded-for", "proxy", "mesh-user", "mesh_user", "mesh.user"];
        let others = [("meshes", "1"), ("connection", "Upgrade, X-Forwarded-For, mesh-user")];
        let mut fields = forged.map(|name| (name, "forged")).into_iter().chain(others).collect();
        from_client(&mut fields, "192.0.2.7", "https", "shop.test");
        let expected = [
            "meshes: 1",
            "connection: Upgrade",
            "x-forwarded-for: 192.0.2.7",
            "x-forwarded-proto: https",
            "x-forwarded-host: shop.test",
            "x-real-ip: 192.0.2.7",
        ];
        assert_eq!(lines(&fields), expected);
    }
}

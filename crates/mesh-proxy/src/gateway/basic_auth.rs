//! Applies `basic_auth` of a site to a request.

use std::net::IpAddr;
use std::sync::Arc;

use mesh_auth::{PasswordEntry, PasswordError};
use mesh_core::policy::BasicAuth;
use mesh_http::message::Fields;

use super::reply::LocalReply;
use super::sites::ServedSite;

const AUTHORIZATION: &str = "authorization";

/// Returns the user, unless `path` is public. A verified password is removed, also from public
/// paths, to which browsers send it too.
pub(super) async fn authenticate(
    site: &ServedSite, settings: &BasicAuth, client: IpAddr, path: &str, fields: &mut Fields,
) -> Result<Option<Arc<PasswordEntry>>, LocalReply> {
    let offered = site.passwords.as_ref().zip(fields.get(AUTHORIZATION));
    if !settings.protects(path) {
        if offered.is_some_and(|(file, header)| file.has_verified(header)) {
            fields.remove(AUTHORIZATION);
        }
        return Ok(None);
    }
    let required = || LocalReply::PasswordRequired(settings.realm.clone());
    let (file, header) = offered.ok_or_else(required)?;
    let entry = file.verify(header, client).await.map_err(|error| match error {
        PasswordError::Busy => LocalReply::Limited { client, retry_after_secs: 1 },
        _ => required(),
    })?;
    fields.remove(AUTHORIZATION);
    Ok(Some(entry))
}

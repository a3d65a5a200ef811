//! Applies `basic_auth` of a site to a request.

use std::net::IpAddr;
use std::sync::Arc;

use mesh_auth::{PasswordEntry, PasswordError};
use mesh_core::policy::BasicAuth;
use mesh_http::message::Fields;

use super::reply::LocalReply;
use super::sites::ServedSite;

const AUTHORIZATION: &str = "authorization";

/// Returns the user, unless `path` or `client` is public. Without `pass_password`, a verified
/// password is removed, also from public paths, to which browsers send it too.
pub(super) async fn authenticate(
    site: &ServedSite, settings: &BasicAuth, client: IpAddr, path: &str, fields: &mut Fields,
) -> Result<Option<Arc<PasswordEntry>>, LocalReply> {
    let offered = site.passwords.as_ref().zip(fields.get(AUTHORIZATION));
    let is_protected = settings.protects(path) && !site.is_public_client(client);
    let verified = match offered.filter(|(file, header)| is_protected || file.has_user_of(header)) {
        Some((file, header)) => file.verify(header, client).await,
        None => Err(PasswordError::Wrong),
    };
    match verified {
        Ok(entry) => {
            if !site.pass_password {
                fields.remove(AUTHORIZATION);
            }
            Ok(is_protected.then_some(entry))
        }
        Err(PasswordError::Busy) => Err(LocalReply::Limited { client, retry_after_secs: 1 }),
        Err(_) if is_protected => Err(LocalReply::PasswordRequired(settings.realm.clone())),
        Err(_) => Ok(None),
    }
}

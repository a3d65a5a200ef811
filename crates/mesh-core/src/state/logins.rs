//! Operator logins: which operator certificates are valid, and with what role.

use std::sync::Arc;

use super::MeshState;
use super::apply::at_most;
use crate::command::Rejected;
use crate::identity::SpiffeId;
use crate::limits::{LOGIN_MS_MAX, LOGINS_MAX, LOGINS_PER_TOKEN_MAX};
use crate::name::TokenId;
use crate::time::UnixMillis;
use crate::trust::{Login, TokenGrant};

impl MeshState {
    /// Records `login`. It never outlives its token or grants more than the token does.
    pub(super) fn log_in(&mut self, login: &Login, at: UnixMillis) -> Result<(), Rejected> {
        let token = self.tokens.get(&login.token).ok_or(Rejected::TokenInvalid)?;
        let TokenGrant::Api { role } = &token.grant else { return Err(Rejected::TokenInvalid) };
        if *role != login.role {
            return Err(Rejected::TokenInvalid);
        }
        if token.expires_at <= at {
            return Err(Rejected::TokenExpired(token.expires_at));
        }
        let max_expiry = token.expires_at.min(at.plus(LOGIN_MS_MAX));
        let id =
            self.mesh.as_ref().map(|mesh| SpiffeId::operator(&mesh.trust_domain, &login.operator));
        self.reject_if_revoked(&login.key, id.as_ref(), &format!("operator {}", login.operator))?;
        self.remove_logins(|login| login.expires_at <= at);
        self.check_login(login)?;
        let login = Login { expires_at: login.expires_at.min(max_expiry), ..login.clone() };
        self.logins.insert(login.serial.clone(), Arc::new(login));
        Ok(())
    }

    /// Checks a new login. An operator name belongs to one token while any of its certificates is
    /// valid, which prevents impersonation.
    fn check_login(&self, login: &Login) -> Result<(), Rejected> {
        if self.logins.contains_key(&login.serial) {
            let (what, name) = ("certificate".to_owned(), login.serial.clone());
            return Err(Rejected::Exists { what, name });
        }
        let mut others = self.logins.values().filter(|existing| existing.token != login.token);
        if others.any(|existing| existing.operator == login.operator) {
            let what = "a login by another token as operator".to_owned();
            return Err(Rejected::Exists { what, name: login.operator.to_string() });
        }
        let token_logins =
            self.logins.values().filter(|existing| existing.token == login.token).count();
        at_most("number of logins by this token", token_logins + 1, LOGINS_PER_TOKEN_MAX)?;
        at_most("number of logins", self.logins.len() + 1, LOGINS_MAX)
    }

    /// Ends all logins that were obtained with a deleted token.
    pub(super) fn end_logins_of(&mut self, token: &TokenId) {
        self.remove_logins(|login| login.token == *token);
    }

    fn remove_logins(&mut self, should_remove: impl Fn(&Login) -> bool) {
        let serials = self.logins.iter().filter(|(_, login)| should_remove(login));
        let serials: Vec<_> = serials.map(|(serial, _)| serial.clone()).collect();
        for serial in &serials {
            self.logins.remove(serial);
        }
    }
}

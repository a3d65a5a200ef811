//! [`Context`]: where the servers are, whom to trust and what to show, from flags, environment
//! and the settings file, in this order.

pub(crate) mod args;
pub(crate) mod login;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use args::GlobalArgs;
use login::Login;
use mesh_core::name::TokenId;
use mesh_net::client::{Client, ClientBuilder, Consistency, ReadOptions, Trust};
use mesh_net::clock;
use mesh_net::tls::SvidSource;
use mesh_net::token::{JoinToken, Secret, TOKEN_BYTES_MAX, TokenKind};
use serde::Deserialize;

use crate::error::{CliError, TOKEN_HINT};
use crate::output::Output;
use crate::util::input::{is_stdin, read_stdin, read_text};

/// Where settings are read from unless `--settings` says otherwise.
pub const SETTINGS_FILE: &str = "/etc/mesh/cli.toml";
/// Where servers are looked for if nothing says where they are.
pub const DEFAULT_ADDRESS: &str = "127.0.0.1:7300";

/// What holds for a whole command.
#[derive(Debug)]
pub struct Context {
    args: GlobalArgs,
    settings: Settings,
    /// Where answers go.
    pub output: Output,
}

/// The settings file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
struct Settings {
    /// Servers, as `host:port`.
    #[serde(default)]
    addr: Vec<String>,
    /// CA certificates in PEM.
    cacert: Option<PathBuf>,
    /// The API token.
    token_file: Option<PathBuf>,
}

/// What servers are shown, and how they are recognised.
#[derive(Clone, Debug)]
pub struct Credentials {
    proof: Proof,
    trust: Trust,
    timeout: Duration,
}

/// Who asks.
#[derive(Clone, Debug)]
enum Proof {
    Token(Secret),
    Login(Arc<SvidSource>),
}

impl Credentials {
    /// A client of these servers. Connects to nobody yet.
    ///
    /// # Errors
    /// [`CliError`] if an address is none, or the trust cannot be used.
    pub fn client(&self, addresses: Vec<String>) -> Result<Client, CliError> {
        let builder = ClientBuilder::new(addresses).trust(self.trust.clone());
        let builder = match &self.proof {
            Proof::Token(token) => builder.token(token.clone()),
            Proof::Login(identity) => builder.identity(Arc::clone(identity)),
        };
        Ok(builder.call_timeout(self.timeout).build()?)
    }

    /// The same with another token.
    pub fn with_token(&self, token: Secret) -> Self {
        Self { proof: Proof::Token(token), ..self.clone() }
    }
}

impl Context {
    /// Reads the settings file, if there is one.
    ///
    /// # Errors
    /// [`CliError::Usage`] if it does not parse, or was asked for and cannot be read.
    pub fn new(args: GlobalArgs) -> Result<Self, CliError> {
        let (path, asked) = match &args.settings {
            Some(path) => (path.clone(), true),
            None => (PathBuf::from(SETTINGS_FILE), false),
        };
        let settings = match std::fs::read_to_string(&path) {
            Ok(text) => parse_settings(&path, &text)?,
            // The default file may be missing, or be for others: then only flags count.
            Err(_) if !asked => Settings::default(),
            Err(why) => {
                return Err(CliError::Usage(format!("cannot read {}: {why}", path.display())));
            }
        };
        let output = Output::new(args.output);
        Ok(Self { args, settings, output })
    }

    /// A client with this context's servers, trust and token. Connects to nobody yet.
    ///
    /// # Errors
    /// [`CliError`] if there is no token, or something given cannot be used.
    pub fn client(&self) -> Result<Client, CliError> {
        self.credentials()?.client(self.addresses())
    }

    /// This context's trust and token, for clients of several servers. Who logged in shows the
    /// certificate, unless a token is given for this command.
    ///
    /// # Errors
    /// As [`Self::client`].
    pub fn credentials(&self) -> Result<Credentials, CliError> {
        let path = self.login_path().ok().filter(|_| !self.has_token());
        let login = path.map(|path| Login::read(&path, clock::now())).transpose()?.flatten();
        let Some(login) = login else { return self.by_token() };
        let proof = Proof::Login(login.identity()?);
        let trust = self.cacert()?.unwrap_or(Trust::Pem(login.roots_pem));
        Ok(Credentials { proof, trust, timeout: self.args.timeout })
    }

    /// The same with the token, whoever logged in.
    ///
    /// # Errors
    /// As [`Self::client`].
    pub fn by_token(&self) -> Result<Credentials, CliError> {
        let (token, pin) = self.api_token()?;
        let trust = self.cacert()?.unwrap_or(Trust::Pin(pin));
        Ok(Credentials { proof: Proof::Token(token), trust, timeout: self.args.timeout })
    }

    /// Where the certificate of `mesh login` lies.
    ///
    /// # Errors
    /// [`CliError::Usage`] if nothing says so.
    pub fn login_path(&self) -> Result<PathBuf, CliError> {
        let given = self.args.login_file.clone().or_else(login::default_path);
        let none =
            || CliError::Usage("no home directory\n  hint: give --login-file FILE".to_owned());
        given.ok_or_else(none)
    }

    fn has_token(&self) -> bool {
        let text = self.args.token.as_ref().is_some_and(|text| !text.trim().is_empty());
        text || self.args.token_file.as_ref().is_some_and(|path| !path.as_os_str().is_empty())
    }

    fn cacert(&self) -> Result<Option<Trust>, CliError> {
        let path = self.args.cacert.as_ref().or(self.settings.cacert.as_ref());
        path.map(|path| read_text(path).map(Trust::Pem)).transpose()
    }

    /// The id of the API token in use, and its file, if it came by one.
    ///
    /// # Errors
    /// As [`Self::client`].
    pub fn token_in_use(&self) -> Result<(TokenId, Option<PathBuf>), CliError> {
        let token = parse_token(&self.api_token()?.0)?;
        let by_text = self.args.token.as_ref().is_some_and(|text| !text.trim().is_empty());
        let file = self.args.token_file.as_ref().filter(|path| !path.as_os_str().is_empty());
        let file = file.or(self.settings.token_file.as_ref());
        let file = file.filter(|path| !by_text && !is_stdin(path)).cloned();
        Ok((token.id.clone(), file))
    }

    /// How reads are done.
    pub fn read(&self) -> ReadOptions {
        let consistency = match (self.args.consistent, self.args.stale) {
            (true, _) => Consistency::Consistent,
            (false, true) => Consistency::Stale,
            (false, false) => Consistency::Default,
        };
        ReadOptions { consistency, wait: None }
    }

    /// The servers to ask, never none.
    pub fn addresses(&self) -> Vec<String> {
        let given = |from: &[String]| -> Vec<String> {
            from.iter()
                .map(|one| one.trim())
                .filter(|one| !one.is_empty())
                .map(Into::into)
                .collect()
        };
        let all = [given(&self.args.addr), given(&self.settings.addr)];
        let first = all.into_iter().find(|all| !all.is_empty());
        first.unwrap_or_else(|| vec![DEFAULT_ADDRESS.to_owned()])
    }

    /// The join token given for this command, which must be of `kind`.
    ///
    /// # Errors
    /// [`CliError::Usage`] if there is none, or it is for something else.
    pub fn join_token(&self, kind: TokenKind) -> Result<JoinToken, CliError> {
        let how = create_command(kind);
        let hint = format!(
            "give one by --token-file FILE (- is standard input); an admin makes it by `{how}`"
        );
        let secret = self.given_token(&hint)?;
        let secret =
            secret.ok_or_else(|| CliError::Usage(format!("no join token\n  hint: {hint}")))?;
        let token = parse_token(&secret)?;
        if token.kind == kind { Ok(token) } else { Err(wrong_kind(token.kind, kind)) }
    }

    fn api_token(&self) -> Result<(Secret, [u8; 32]), CliError> {
        let read = |path: &Path| read_token(path, TOKEN_HINT);
        let secret = match self.given_token(TOKEN_HINT)? {
            Some(secret) => Some(secret),
            None => self.settings.token_file.as_deref().map(read).transpose()?,
        };
        let secret =
            secret.ok_or_else(|| CliError::Usage(format!("no API token\n  hint: {TOKEN_HINT}")))?;
        let token = parse_token(&secret)?;
        match token.kind {
            TokenKind::Api => Ok((secret, token.ca)),
            TokenKind::JoinNode | TokenKind::JoinServer => {
                Err(wrong_kind(token.kind, TokenKind::Api))
            }
        }
    }

    fn given_token(&self, hint: &str) -> Result<Option<Secret>, CliError> {
        match (&self.args.token, &self.args.token_file) {
            (Some(text), _) if !text.trim().is_empty() => Ok(Some(Secret::new(text.clone()))),
            (_, Some(path)) if !path.as_os_str().is_empty() => read_token(path, hint).map(Some),
            _ => Ok(None),
        }
    }
}

fn parse_settings(path: &Path, text: &str) -> Result<Settings, CliError> {
    toml::from_str(text).map_err(|why| CliError::Usage(format!("{}: {why}", path.display())))
}

fn parse_token(secret: &Secret) -> Result<JoinToken, CliError> {
    let text = secret.reveal();
    if text.is_empty() {
        return Err(CliError::Usage("the token given is empty".to_owned()));
    }
    text.parse().map_err(|why| CliError::Usage(format!("the token given is none: {why}")))
}

fn wrong_kind(found: TokenKind, expected: TokenKind) -> CliError {
    let name = |kind| match kind {
        TokenKind::JoinNode => "a join token for a node",
        TokenKind::JoinServer => "a join token for a server",
        TokenKind::Api => "an API token",
    };
    let (found, wanted, how) = (name(found), name(expected), create_command(expected));
    CliError::Usage(format!(
        "the token given is {found}, expected {wanted}\n  hint: an admin makes one by `{how}`"
    ))
}

fn create_command(kind: TokenKind) -> &'static str {
    match kind {
        TokenKind::JoinNode => "mesh token create --node NAME --service SERVICE",
        TokenKind::JoinServer => "mesh token create --server NAME",
        TokenKind::Api => "mesh token create --role ROLE",
    }
}

/// Reads a token; `hint` says where such a token comes from.
fn read_token(path: &Path, hint: &str) -> Result<Secret, CliError> {
    if is_stdin(path) {
        let bytes = read_stdin(TOKEN_BYTES_MAX)?;
        let text = String::from_utf8(bytes);
        return text.map(Secret::new).map_err(|_| CliError::Usage("the token is no text".into()));
    }
    Secret::from_file(path).map_err(|why| {
        let why = mesh_net::telemetry::Chain(&why).to_string();
        CliError::Usage(format!("no token: {why}\n  hint: {hint}"))
    })
}

#[cfg(test)]
mod tests;

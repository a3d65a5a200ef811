//! The arguments of `mesh why`.

use std::net::IpAddr;
use std::path::PathBuf;

use clap::error::ErrorKind;
use clap::{ArgMatches, Args, Command, FromArgMatches};
use mesh_core::identity::SpiffeId;
use mesh_core::name::{ServiceName, UserSourceName};
use mesh_core::policy::PeerService;
use mesh_core::policy::egress::HostPattern;
use mesh_core::url::UrlParts;
use mesh_core::why::{
    ExplainTarget, ExplainUrl, PEER_PLACEHOLDER_DOMAIN, WhyCaller, WhyHostQuery, WhyHttp, WhyQuery,
};

use crate::util::host_name::parse_node;

/// The arguments of `mesh why`. The first one determines what the others mean, so they are validated
/// together after parsing.
#[derive(Clone, Debug)]
pub struct WhyRequestArgs {
    pub(super) flags: WhyFlags,
    pub(super) target: WhyTarget,
}

#[derive(Clone, Debug)]
pub(super) enum WhyTarget {
    Request(ExplainTarget),
    Host(WhyHostQuery),
}

#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Exits with 0 if the request would be allowed, and with 1 if it would be denied or has no endpoint \
to serve it.

On a node without an API token, asks through the local agent about requests from or to that node, \
and omits header values. That needs root or the group mesh. MESH_AGENT_SOCKET selects another agent.

A URL explains a request from outside: the site, the login, the route and the destination's \
rules. A URL and the flags about users and clients need an API token.

Examples:
  mesh why web db
  mesh why web orders GET /v2/items -H 'x-canary: 1'
  mesh why node:web-7 orders
  mesh why web https://api.example.com
  mesh why web orders GET /v2/items --jwt-file token.jwt
  mesh why https://shop.example.com/cart --claim groups=support
  mesh why https://shop.example.com/cart POST --client 203.0.113.7
  mesh why tcp://edge:5432")]
pub(super) struct WhyFlags {
    /// Caller (a service name, node:NAME or a SPIFFE ID), or the URL of a site
    #[arg(value_name = "CALLER|URL", value_parser = caller_or_url)]
    pub caller: String,
    /// Destination service, or the URL of an external host. After the URL of a site, the HTTP method instead [default: GET]
    pub service: Option<String>,
    /// HTTP method
    #[arg(requires = "path")]
    pub method: Option<String>,
    /// HTTP path
    pub path: Option<String>,
    /// Request header, as 'name: value'
    #[arg(long, short = 'H', env = "MESH_WHY_HEADER", value_parser = header, value_name = "NAME: VALUE")]
    pub header: Vec<(String, String)>,
    /// Claim of the end user. Repeat it for more claims or values
    #[arg(long, env = "MESH_WHY_CLAIM", value_parser = claim, value_name = "NAME=VALUE")]
    pub claim: Vec<(String, String)>,
    /// Entry of the destination's `users` table that accepts the end user
    #[arg(long, env = "MESH_WHY_USER", value_name = "SOURCE")]
    pub user: Option<UserSourceName>,
    /// File with the end user's JWT, or - for stdin. Its signature is neither checked nor sent
    #[arg(long, env = "MESH_WHY_JWT_FILE", value_name = "FILE", conflicts_with_all = ["user", "claim"])]
    pub jwt_file: Option<PathBuf>,
    /// Address of the client outside the mesh
    #[arg(long, env = "MESH_WHY_CLIENT", value_name = "IP")]
    pub client: Option<IpAddr>,
}

/// The arguments of `mesh why` for a call without an end user or a client address.
#[derive(Clone, Debug, Args)]
pub struct WhyArgs {
    /// Caller: a service name, SERVICE@PEER, node:NAME or a SPIFFE ID
    #[arg(value_parser = caller)]
    pub caller: WhyCaller,
    /// Destination service
    pub service: ServiceName,
    /// HTTP method
    #[arg(requires = "path")]
    pub method: Option<String>,
    /// HTTP path
    pub path: Option<String>,
    /// Request header, as 'name: value'
    #[arg(long, short = 'H', env = "MESH_WHY_HEADER", value_parser = header, value_name = "NAME: VALUE", requires = "method")]
    pub header: Vec<(String, String)>,
}

impl WhyRequestArgs {
    /// Returns the equivalent `WhyArgs`, if there are any. Servers of every release answer those.
    pub(crate) fn to_released(&self) -> Option<WhyArgs> {
        self.flags.call().ok().filter(|_| !self.flags.has_user() && self.flags.client.is_none())
    }
}

impl FromArgMatches for WhyRequestArgs {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let flags = WhyFlags::from_arg_matches(matches)?;
        let target = flags
            .target()
            .map_err(|text| clap::Error::raw(ErrorKind::ValueValidation, text + "\n"))?;
        Ok(Self { flags, target })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        Self::from_arg_matches(matches).map(|args| *self = args)
    }
}

impl Args for WhyRequestArgs {
    fn augment_args(command: Command) -> Command {
        WhyFlags::augment_args(command)
    }

    fn augment_args_for_update(command: Command) -> Command {
        WhyFlags::augment_args_for_update(command)
    }
}

impl WhyFlags {
    pub(super) fn has_user(&self) -> bool {
        self.user.is_some() || self.jwt_file.is_some() || !self.claim.is_empty()
    }

    /// Returns the request to explain, or what is wrong with the arguments.
    fn target(&self) -> Result<WhyTarget, String> {
        match self.service.as_deref().and_then(UrlParts::split).filter(|_| !is_url(&self.caller)) {
            Some(url) => self.host(&url).map(WhyTarget::Host),
            None => self.request().map(WhyTarget::Request),
        }
    }

    fn host(&self, url: &UrlParts<'_>) -> Result<WhyHostQuery, String> {
        if self.method.is_some()
            || !self.header.is_empty()
            || self.has_user()
            || self.client.is_some()
        {
            return Err("the mesh sees no request inside a connection to a host name: expected `mesh why CALLER URL`".to_owned());
        }
        let (name, port) = url.host_and_port().map_err(|error| error.to_string())?;
        let port = port.map(u16::from).or((url.scheme == "https").then_some(443));
        let port = port.or((url.scheme == "http").then_some(80));
        let port = port.ok_or("the URL has no port, expected https://HOST or tcp://HOST:PORT")?;
        let host = HostPattern::host(&name, port).map_err(|error| error.to_string())?;
        Ok(WhyHostQuery::new(caller(&self.caller)?, host))
    }

    fn request(&self) -> Result<ExplainTarget, String> {
        if !is_url(&self.caller) {
            return Ok(ExplainTarget::Call(self.call()?.into_query()));
        }
        if self.method.is_some() {
            return Err("too many arguments: expected `mesh why URL [METHOD]`".to_owned());
        }
        let method = self.service.as_deref().unwrap_or("GET").to_uppercase();
        Ok(ExplainTarget::Url(ExplainUrl {
            url: self.caller.clone(),
            method,
            headers: self.header.clone(),
        }))
    }

    fn call(&self) -> Result<WhyArgs, String> {
        let Self { service, method, path, header, .. } = self.clone();
        let service = service
            .ok_or("<SERVICE> is missing: expected `mesh why CALLER SERVICE` or `mesh why URL`")?;
        let service = service.parse().map_err(|error| format!("{error}"))?;
        if method.is_none() && (!header.is_empty() || self.has_user() || self.client.is_some()) {
            return Err(
                "a header, a user or a client needs a request: add <METHOD> <PATH>".to_owned()
            );
        }
        Ok(WhyArgs { caller: caller(&self.caller)?, service, method, path, header })
    }
}

impl WhyArgs {
    pub(super) fn into_query(self) -> WhyQuery {
        let http = self.method.zip(self.path).map(|(method, path)| {
            // Clients never send the fragment.
            let path = path.split('#').next().unwrap_or_default().to_owned();
            WhyHttp { method: method.to_uppercase(), path, headers: self.header }
        });
        WhyQuery { from: self.caller, to: self.service, http }
    }
}

fn is_url(text: &str) -> bool {
    UrlParts::split(text).is_some_and(|url| url.scheme != "spiffe")
}

fn caller_or_url(text: &str) -> Result<String, String> {
    if !is_url(text) {
        caller(text).map_err(|error| format!("{error}; a URL starts with https://"))?;
    }
    Ok(text.to_owned())
}

fn claim(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((name, value)) if !name.is_empty() => Ok((name.to_owned(), value.to_owned())),
        Some(_) | None => Err(format!("invalid claim {text:?}: expected NAME=VALUE")),
    }
}

fn caller(text: &str) -> Result<WhyCaller, String> {
    if let Some(node) = text.strip_prefix("node:") {
        return parse_node(node).map(WhyCaller::Node).map_err(|error| format!("{error}"));
    }
    if text.starts_with("spiffe://") {
        return text.parse().map(WhyCaller::Spiffe).map_err(|error| format!("{error}"));
    }
    if text.contains('@') {
        let PeerService { peer, service, .. } = text.parse()?;
        let domain = PEER_PLACEHOLDER_DOMAIN.parse().map_err(|error| format!("{error}"))?;
        return Ok(WhyCaller::Spiffe(SpiffeId::service(&domain, &peer, &service)));
    }
    text.parse()
        .map(WhyCaller::Service)
        .map_err(|error| format!("{error}; a caller is a service, node:NAME or spiffe://..."))
}

/// Parses `name: value`, as curl does, or `name=value`.
fn header(text: &str) -> Result<(String, String), String> {
    let cut = text.split_once([':', '=']);
    match cut.map(|(name, value)| (name.trim(), value.trim())) {
        Some((name, value)) if !name.is_empty() => Ok((name.to_owned(), value.to_owned())),
        Some(_) | None => Err(format!("invalid header {text:?}: expected 'name: value'")),
    }
}

//! `mesh auth login --sso`.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use clap::builder::FalseyValueParser;
use mesh_core::api::{BeginSignInRequest, SignInPrompt, SignInRequest, SignInResponse};
use mesh_core::api_routes::route;
use mesh_core::catalog::KeyHash;
use mesh_core::name::AuthMethodName;
use mesh_net::client::{Client, ClientError, ErrorKind};
use mesh_net::clock::now;
use tokio::time::{Instant, sleep};

use super::callback::{Callback, random_text};
use crate::commands::auth::PROVIDER_WAIT;
use crate::commands::output_file::OutputKind;
use crate::commands::token::render::role;
use crate::context::Context;
use crate::context::login::Login;
use crate::error::CliError;
use crate::output::{note, sanitize};
use crate::util::input::read_text;
use crate::util::time::relative;

/// The flags of `mesh auth login` for single sign-on.
#[derive(Args)]
pub(crate) struct SsoArgs {
    /// Sign in through the identity provider of this auth method, in a browser
    #[arg(long, env = "MESH_LOGIN_SSO", value_name = "METHOD", conflicts_with_all = ["name", "ttl"])]
    pub(super) sso: Option<AuthMethodName>,
    /// Approve the sign-in on another device, such as over SSH
    #[arg(long, env = "MESH_LOGIN_DEVICE", value_parser = FalseyValueParser::new(), requires = "sso")]
    device: bool,
    /// File with the JWT that a CI platform gave this job, or - for standard input
    #[arg(
        long,
        env = "MESH_LOGIN_JWT_FILE",
        value_name = "FILE",
        requires = "sso",
        conflicts_with = "device"
    )]
    jwt_file: Option<PathBuf>,
    /// Address that the browser returns to [default: 127.0.0.1, on any port]
    #[arg(long, env = "MESH_LOGIN_CALLBACK", value_name = "HOST:PORT", requires = "sso", conflicts_with_all = ["device", "jwt_file"])]
    callback: Option<String>,
    /// SHA-256 of the root CA, which verifies the servers in place of --cacert
    #[arg(long, env = "MESH_LOGIN_CA_SHA256", value_name = "HEX", requires = "sso")]
    ca_sha256: Option<KeyHash>,
}

pub(super) async fn run(
    context: &Context, method: &AuthMethodName, args: &SsoArgs,
) -> Result<(), CliError> {
    let path = context.login_path()?;
    OutputKind::LOGIN.check(context, &path)?;
    let steps = Steps { client: context.anonymous_client(args.ca_sha256)?, method };
    let response = match &args.jwt_file {
        Some(file) => {
            let mut request = SignInRequest::default();
            request.jwt = Some(read_text(file)?);
            steps.finish(&request).await.map_err(refusal)?
        }
        None if args.device => steps.with_device().await?,
        None => steps.with_browser(args.callback.as_deref().unwrap_or("127.0.0.1:0")).await?,
    };
    let (token, session) = (response.token.zip(response.session))
        .ok_or_else(|| CliError::Refused("the server returned no token".to_owned()))?;
    let mut login = Login::of_session(&session, token);
    login.addr = context.given_addresses();
    super::save(context, &login, &path).await?;
    context.output.show(&session, || {
        let (name, expires) =
            (crate::commands::auth::person(&session), relative(session.expires_at, now()));
        format!("logged in as {name} ({}); expires {expires}", role(&session.role))
    })
}

/// Converts `error` without the usual hint about API tokens.
fn refusal(error: ClientError) -> CliError {
    match error {
        ClientError::Api { status: 401 | 403, .. } => CliError::Refused(error.to_string()),
        error => error.into(),
    }
}

struct Steps<'a> {
    client: Client,
    method: &'a AuthMethodName,
}

impl Steps<'_> {
    async fn with_browser(&self, address: &str) -> Result<SignInResponse, CliError> {
        let callback = Callback::listen(address).await?;
        let mut begin = BeginSignInRequest::default();
        (begin.state, begin.verifier) = (random_text()?, random_text()?);
        begin.redirect_uri = Some(callback.url.clone());
        let url = self.begin(&begin).await?.url;
        note(&format!(
            "Sign in at this address. Without a browser on this host, use --device.\n{}",
            sanitize(&url)
        ));
        super::callback::open_browser(&url);
        let mut request = SignInRequest::default();
        request.code = Some(callback.wait_for_code(&begin.state).await?);
        (request.redirect_uri, request.verifier) = (callback.url, begin.verifier);
        self.finish(&request).await.map_err(refusal)
    }

    async fn with_device(&self) -> Result<SignInResponse, CliError> {
        let mut begin = BeginSignInRequest::default();
        begin.verifier = random_text()?;
        let prompt = self.begin(&begin).await?;
        let code = sanitize(prompt.user_code.as_deref().unwrap_or_default());
        note(&format!(
            "Open this address on any device, and confirm the code {code}\n{}",
            sanitize(&prompt.url)
        ));
        let deadline = Instant::now() + Duration::from_secs(prompt.expires_seconds.min(3600));
        let (mut request, mut interval) = (SignInRequest::default(), prompt.interval_seconds);
        (request.device_code, request.verifier) = (prompt.device_code, begin.verifier);
        let mut last_error = None;
        while Instant::now() < deadline {
            sleep(Duration::from_secs(interval.clamp(1, 60))).await;
            last_error = match self.finish(&request).await {
                Ok(response) if response.token.is_some() => return Ok(response),
                Ok(response) => {
                    interval += if response.slow_down { 5 } else { 0 };
                    None
                }
                // The code stays valid through one failure, such as a restart of a server.
                Err(error) if error.kind() == ErrorKind::Unavailable && last_error.is_none() => {
                    Some(error)
                }
                Err(error) => return Err(refusal(error)),
            };
        }
        Err(CliError::Refused("the code has expired before it was confirmed".to_owned()))
    }

    async fn begin(&self, request: &BeginSignInRequest) -> Result<SignInPrompt, CliError> {
        let call = self.client.route::<route::BeginSignIn>().name(self.method.as_str());
        Ok(call.idempotent().extra_time(PROVIDER_WAIT).send(request).await.map_err(refusal)?.value)
    }

    async fn finish(&self, request: &SignInRequest) -> Result<SignInResponse, ClientError> {
        let call = self.client.route::<route::SignIn>().name(self.method.as_str());
        let call = if request.jwt.is_some() { call.idempotent() } else { call };
        Ok(call.extra_time(PROVIDER_WAIT).send(request).await?.value)
    }
}

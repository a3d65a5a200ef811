//! The settings that [`Config`](super::Config) has no field for.

use std::path::PathBuf;

use mesh_auth::OutboundProxy;
use mesh_net::settings::{Reader, Settings};

use super::{ConfigError, DashboardConfig};

/// The further settings of a server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ServerOptions {
    /// The `[ui]` listener.
    pub dashboard: Option<DashboardConfig>,
    /// The program and arguments of `[ca.upstream]`, or nothing.
    pub upstream_command: Vec<String>,
    /// The file with the roots of the upstream CA.
    pub upstream_root: Option<PathBuf>,
    /// The CAs that identity providers are verified with.
    pub ca_bundle: Option<PathBuf>,
    /// The proxy through which they are reached.
    pub outbound_proxy: Option<OutboundProxy>,
}

impl ServerOptions {
    /// Reads them from `settings`.
    ///
    /// # Errors
    /// The settings that are invalid.
    pub fn resolve(settings: &Settings) -> Result<Self, ConfigError> {
        let (dashboard, mut reader) = (DashboardConfig::resolve(settings)?, Reader::new(settings));
        let expected = "the absolute path of a program and then its arguments, such as";
        let command = reader.value("ca.upstream.command", expected, |text| {
            text.starts_with('/').then(|| text.split(',').map(str::to_owned).collect())
        });
        let mut upstream_root = reader.path("ca.upstream.root");
        if upstream_root.is_some() && reader.text("ca.upstream.command").is_none() {
            let message = "ca.upstream.root has no effect without ca.upstream.command";
            upstream_root = reader.refuse("ca.upstream.root", message.to_owned());
        }
        let options = Self {
            dashboard,
            upstream_root,
            upstream_command: command.unwrap_or_default(),
            ca_bundle: reader.path("ca_bundle"),
            outbound_proxy: OutboundProxy::read(&mut reader),
        };
        reader.finish(Some(options))
    }
}

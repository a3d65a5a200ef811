//! `mesh service secret`.

use std::path::PathBuf;

use clap::builder::FalseyValueParser;
use clap::{Args, Subcommand};
use mesh_core::api::{DeleteSecretRequest, SecretInfo, SetSecretRequest};
use mesh_core::name::{SecretName, ServiceName};
use mesh_core::time::UnixMillis;
use mesh_net::clock::now;
use mesh_net::tls::PublicRoots;

use super::print_committed;
use crate::context::Context;
use crate::error::CliError;
use crate::output::{comma_list, table};
use crate::util::input::read_text;
use crate::util::time::relative;

/// The subcommands of `mesh service secret`.
#[derive(Debug, Subcommand)]
#[command(after_help = "\
Only the hosts of a secret's service receive its value. No command prints it.

Examples:
  mesh service secret set shop-cert --service edge --file fullchain.pem --file key.pem
  mesh service secret list")]
#[non_exhaustive]
pub enum SecretCommand {
    /// Create or replace a secret
    Set(SecretSetArgs),
    /// List secrets, without their values
    #[command(visible_alias = "ls")]
    #[command(after_help = "\
Examples:
  mesh service secret list --service edge")]
    #[non_exhaustive]
    List {
        /// Only list the secrets of this service
        #[arg(long = "for", env = "MESH_SECRET_LIST_FOR")]
        service: Option<ServiceName>,
    },
    /// Delete a secret
    #[command(visible_alias = "rm")]
    #[command(after_help = "\
Examples:
  mesh service secret delete shop-cert --service edge")]
    #[non_exhaustive]
    Delete {
        /// Name of the secret
        name: SecretName,
        /// Service that has the secret
        #[arg(long = "for", env = "MESH_SECRET_DELETE_FOR")]
        service: ServiceName,
        /// Delete it even if policy uses it
        #[arg(long, env = "MESH_SECRET_DELETE_FORCE", value_parser = FalseyValueParser::new())]
        force: bool,
    },
}

/// The arguments of `mesh service secret set`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
The value is text, without the line breaks at its end. A site's certificate is its PEM chain, leaf \
first, and the matching private key.

Examples:
  mesh service secret set shop-cert --service edge --file fullchain.pem --file key.pem
  mesh service secret set mail-key --service web --send-to mail --file -")]
pub struct SecretSetArgs {
    /// Name by which policy refers to the secret
    name: SecretName,
    /// Service whose hosts receive the secret
    #[arg(long = "for", env = "MESH_SECRET_SET_FOR")]
    service: ServiceName,
    /// File with the value, or - for standard input; repeat it to concatenate files
    #[arg(long, short, env = "MESH_SECRET_SET_FILE", required = true)]
    file: Vec<PathBuf>,
    /// Services whose header rules may add the secret to requests [default: unchanged]
    #[arg(long, env = "MESH_SECRET_SET_SEND_TO", value_name = "SERVICE", value_delimiter = ',')]
    send_to: Option<Vec<ServiceName>>,
}

/// `mesh service secret`.
pub(crate) async fn run(context: &Context, command: SecretCommand) -> Result<(), CliError> {
    let client = context.client()?;
    match command {
        SecretCommand::Set(SecretSetArgs { name, service, file, send_to }) => {
            let texts = file.iter().map(|path| read_text(path)).collect::<Result<Vec<_>, _>>()?;
            let message = format!("secret {name} of {service} is set");
            let request = SetSecretRequest { service, name, value: concatenate(&texts), send_to };
            print_committed(context, client.set_secret(&request).await?, &message)?;
            if PublicRoots::load().missing_issuer(request.value.as_bytes()).is_some() {
                crate::output::note(
                    "warning: the certificate comes without intermediates; unless a root CA has issued it, some clients will reject it: set the full chain",
                );
            }
            Ok(())
        }
        SecretCommand::List { service } => {
            let secrets = client.secrets(service.as_ref()).await?;
            context.output.show(&secrets, || render(&secrets, now()))
        }
        SecretCommand::Delete { name, service, force } => {
            let message = format!("secret {name} of {service} is deleted");
            let request = DeleteSecretRequest { service, name, force };
            print_committed(context, client.delete_secret(&request).await?, &message)
        }
    }
}

/// Joins files by lines. The line break that an editor or `echo` adds is not part of a password.
fn concatenate(texts: &[String]) -> String {
    texts.iter().map(|text| text.trim_end_matches(['\r', '\n'])).collect::<Vec<_>>().join("\n")
}

fn render(secrets: &[SecretInfo], now: UnixMillis) -> String {
    if secrets.is_empty() {
        return "no secrets; `mesh service secret set` creates one".to_owned();
    }
    let rows = secrets.iter().map(|secret| {
        let certificate = secret.certificate.as_ref();
        vec![
            secret.service.to_string(),
            secret.name.to_string(),
            relative(secret.updated_at, now),
            comma_list(&secret.send_to),
            comma_list(certificate.iter().flat_map(|certificate| &certificate.names)),
            comma_list(certificate.map(|certificate| relative(certificate.not_after, now))),
        ]
    });
    table(&["SERVICE", "SECRET", "UPDATED", "SEND TO", "CERTIFICATE", "EXPIRES"], rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_joined_by_one_line_break_and_end_without_one() {
        assert_eq!(concatenate(&["pass word \r\n".to_owned()]), "pass word ");
        assert_eq!(concatenate(&["a\nb".to_owned(), "c\n".to_owned()]), "a\nb\nc");
    }
}

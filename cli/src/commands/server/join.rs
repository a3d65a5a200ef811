//! `mesh server join`.

use mesh_core::command::FEATURE_LEVEL;
use mesh_net::files::write_atomic;
use mesh_net::token::TokenKind;
use meshd::bootstrap::join::JoinOptions;

use super::args::ServerJoinArgs;
use super::setup::{ServerSetup, make_parents, refused_error};
use crate::context::Context;
use crate::error::CliError;

/// Joins this host to a running cluster as a server.
pub(super) async fn run(context: &Context, args: ServerJoinArgs) -> Result<(), CliError> {
    let token = context.join_token(TokenKind::JoinServer)?;
    let setup = ServerSetup::new(&args.server)?;
    let token_file = args.server.config.with_file_name("server-join.token");
    make_parents(&setup.config, &[&token_file])?;
    let text = token.to_text();
    write_atomic(&token_file, text.as_bytes()).map_err(|error| refused_error(&error))?;
    let config = setup.config.clone();
    let (server, level) = (args.member, FEATURE_LEVEL);
    let options = JoinOptions { config, token_file: token_file.clone(), server, level };
    let joined = meshd::bootstrap::join::join(options).await.map_err(|error| refused_error(&error));
    // This copy is not needed whether or not the join succeeded. The operator can retry with the
    // original token.
    let _ = std::fs::remove_file(&token_file);
    let joined = joined?;
    setup.write()?;
    let name = &setup.config.name;
    let value = serde_json::json!({
        "server": name,
        "id": joined.id,
        "trust_domain": joined.trust_domain,
        "servers": joined.servers,
        "config": args.server.config,
    });
    context.output.show(&value, || {
        let others = joined.servers.iter().filter(|other| other.as_str() != name.as_str());
        let others = others.map(String::as_str).collect::<Vec<_>>().join(", ");
        format!(
            "{name} is a member of {}, together with {others}\nnext: systemctl enable --now meshd (within a day, or it must join again)",
            joined.trust_domain
        )
    })
}

//! Remote queries from operators to an agent, through a server.

use mesh_core::api::{ProxyView, Report};
use mesh_core::query::{
    AgentQuery, CancelQueryV1, QueryResponseV1, QueryV1, ResponsePart, TapFilter,
};
use mesh_core::stream::ToAgent;

use super::*;

fn query(id: u64, question: AgentQuery) -> ToAgent {
    ToAgent::Ask(QueryV1 { id, question, time_ms: 60_000 })
}

/// Returns the whole response to query `id`, once it is complete.
fn query_response(seen: &ServerLog, id: u64) -> Option<Vec<u8>> {
    let parts = seen.told.iter().filter(|told| told.id == id).map(|told| &told.part);
    let mut bytes = Vec::new();
    for part in parts {
        match part {
            ResponsePart::Piece(piece) => bytes.extend_from_slice(piece),
            ResponsePart::End => return Some(bytes),
            ResponsePart::Calls(_) | ResponsePart::Failed(_) => panic!("{part:?}"),
        }
    }
    None
}

#[tokio::test]
async fn agent_responds_to_queries_without_leaking_secrets() {
    let server = Server::start(ca()).await;
    let host = TestHost::new(&server.ca);
    host.declare("web-1", "web");
    let token = fs::read_to_string(host.path("token")).unwrap();
    let agent = host.boot(&server.address.to_string());
    let web = server.ca.service_id("web").to_string();
    agent.until("certificate of web", |status| status.leaves.contains_key(&web)).await;
    let service = "web".parse().unwrap();
    let filter = TapFilter::of(service);
    seen(&server).questions = vec![
        query(1, AgentQuery::Proxy),
        query(2, AgentQuery::Report),
        query(3, AgentQuery::Tap(filter)),
    ];
    until(&server, "answers", |seen| [1, 2].iter().all(|id| query_response(seen, *id).is_some()))
        .await;
    until(&server, "the first tap message", |seen| {
        let begun =
            |told: &QueryResponseV1| told.id == 3 && matches!(told.part, ResponsePart::Calls(_));
        seen.told.iter().any(begun)
    })
    .await;
    let view: ProxyView =
        serde_json::from_slice(&query_response(&seen(&server), 1).unwrap()).unwrap();
    assert_eq!((view.node.as_str(), view.revision), ("web-7", REVISION));
    let report = query_response(&seen(&server), 2).unwrap();
    let Report { files } = serde_json::from_slice(&report).unwrap();
    for (file, text) in [
        ("status.json", "\"node\": \"web-7\""),
        ("config.json", "\"web-1\""),
        ("proxy.json", "\"revision\": \"1.7\""),
        ("metrics.txt", "mesh_agent_connected 1"),
        ("settings.txt", "agent.sock"),
    ] {
        assert!(files[file].contains(text), "{file}: {}", files[file]);
    }
    let told = String::from_utf8(report).unwrap();
    assert!(!told.contains(&token) && !told.contains(&"07".repeat(32)), "the token is in it");
    assert!(!told.contains("PRIVATE KEY"));
    seen(&server).questions = vec![ToAgent::Unask(CancelQueryV1 { id: 3 })];
    until(&server, "all questions sent", |seen| seen.questions.is_empty()).await;
    agent.stop().await;
}

#[tokio::test]
async fn server_can_start_the_maintenance_of_an_instance() {
    let server = Server::start(ca()).await;
    let host = TestHost::new(&server.ca);
    host.declare("web-1", "web");
    let agent = host.boot(&server.address.to_string());
    let web = server.ca.service_id("web").to_string();
    agent.until("certificate of web", |status| status.leaves.contains_key(&web)).await;
    let (instance, reason) = ("web-1".parse().unwrap(), Some("a new disk".to_owned()));
    seen(&server).questions = vec![query(1, AgentQuery::Maintenance { instance, reason })];
    until(&server, "the response", |seen| query_response(seen, 1).is_some()).await;
    assert_eq!(query_response(&seen(&server), 1).unwrap(), br#"["web-1"]"#);
    let stored = fs::read(host.path("data").join("out-of-service")).unwrap();
    assert!(String::from_utf8_lossy(&stored).contains("a new disk"));
    agent.stop().await;
}

//! Tests that the server's responses match its OpenAPI document.

use mesh_core::api::{
    ApplyRequest, ConfirmRequest, CreateTokenRequest, LoginRequest, RevokeRequest, RollbackRequest,
    TapEvent, TapLine, TapRequest, TokenPurpose,
};
use mesh_core::audit::AuditScope;
use mesh_core::catalog::NodePolicy;
use mesh_core::query::{TapFilter, TappedCall};
use mesh_core::time::UnixMillis;
use mesh_core::trust::{Revoked, Role};
use mesh_core::why::{WhyCaller, WhyHttp, WhyQuery};
use mesh_net::client::ReadOptions;
use mesh_net::csr;
use serde::Serialize;

use super::world::TestServer;
use crate::api::schema::{body, check};

pub(super) fn assert_matches_schema<T: Serialize>(name: &str, value: &T) {
    let value = serde_json::to_value(value).unwrap();
    check(&value, &body(name), name).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn responses_match_their_schemas() {
    let world = TestServer::new().await;
    let node = world.enrol("web-7", &["orders"]).await;
    let written = node.register(&["orders"]).await.unwrap();
    assert_matches_schema("Written", &written);
    let text = "[service.orders]\nprotocol = \"http\"\nretry = {}\n[[allow.orders]]\nfrom = [\"web\"]\n\
        [[deny.orders]]\nfrom = [\"job\"]\nhttp = [{ methods = [\"GET\"] }]\n\
        [[limit.orders]]\nrate = \"9/s\"\n[[limit.orders]]\nrate = \"9/m\"\nscope = \"mesh\"\n";
    let apply = ApplyRequest {
        expected: None,
        files: vec![("orders.toml".to_owned(), text.to_owned())],
        prune: false,
        dry_run: false,
        message: String::new(),
        confirm_seconds: None,
    };
    assert_matches_schema("ApplyRequest", &apply);
    let admin = &world.admin;
    assert_matches_schema("ApplyAnswer", &admin.apply_policy(&apply).await.unwrap());
    let back = RollbackRequest {
        version: 0,
        expected: None,
        dry_run: false,
        message: String::new(),
        confirm_seconds: Some(60),
    };
    assert_matches_schema("RollbackRequest", &back);
    assert_matches_schema("ApplyAnswer", &admin.rollback_policy(&back).await.unwrap());
    let read = ReadOptions::default;
    assert_matches_schema("PolicyHistory", &admin.policy_versions(9, read()).await.unwrap().value);
    assert_matches_schema("VersionTexts", &admin.policy_version(1, read()).await.unwrap().value);
    let undo = ConfirmRequest { version: None, keep: false };
    assert_matches_schema("ConfirmRequest", &undo);
    assert_matches_schema("ApplyAnswer", &admin.confirm_policy(&undo).await.unwrap());
    let (operator, csr_pem) = ("alice".parse().unwrap(), csr::generate().unwrap().1);
    let login = LoginRequest { operator, ttl_seconds: 60, csr_pem };
    assert_matches_schema("LoginRequest", &login);
    assert_matches_schema("LeafAnswer", &admin.login(&login).await.unwrap());
    assert_matches_schema("Vec<LoginInfo>", &admin.logins(read()).await.unwrap().value);
    let (name, service) = ("web-7".parse().unwrap(), "orders".parse().unwrap());
    assert_matches_schema("ServerStatus", &admin.status().await.unwrap().value);
    assert_matches_schema("Ready", &admin.ready().await.unwrap());
    assert_matches_schema("BundleAnswer", &admin.bundle(read()).await.unwrap().value);
    assert_matches_schema("Vec<ServerInfo>", &admin.servers(read()).await.unwrap().value);
    assert_matches_schema(
        "AuditAnswer",
        &admin.audit(0, AuditScope::Admins, read()).await.unwrap().value,
    );
    assert_matches_schema("Vec<TokenInfo>", &admin.tokens(read()).await.unwrap().value);
    assert_matches_schema("Vec<Node>", &admin.nodes(read()).await.unwrap().value);
    assert_matches_schema("NodeAnswer", &admin.node(&name, read()).await.unwrap().value);
    assert_matches_schema("Vec<ServiceSummary>", &admin.services(read()).await.unwrap().value);
    assert_matches_schema("ServiceAnswer", &admin.service(&service, read()).await.unwrap().value);
    assert_matches_schema(
        "Vec<InstanceHealth>",
        &admin.health(&service, false, read()).await.unwrap().value,
    );
    assert_matches_schema("PolicyList", &admin.policy(read()).await.unwrap().value);
    assert_matches_schema(
        "PolicyText",
        &admin.policy_object("service.orders", read()).await.unwrap().value,
    );
    assert_matches_schema(
        "Vec<AgentStatus>",
        &admin.agents(ReadOptions::default()).await.unwrap().value,
    );
    for method in ["GET", "PUT"] {
        let (method, path) = (method.to_owned(), "/".to_owned());
        let query = WhyQuery {
            from: WhyCaller::Service("web".parse().unwrap()),
            to: service.clone(),
            http: Some(WhyHttp { method, path, headers: vec![("a".to_owned(), "b".to_owned())] }),
        };
        assert_matches_schema("WhyQuery", &query);
        assert_matches_schema("WhyAnswer", &admin.why(&query).await.unwrap().value);
    }
    assert_matches_schema("EventsAnswer", &admin.events(0).await.unwrap());
    assert_matches_schema("Report", &admin.report().await.unwrap());
    let metrics = admin.metrics().await.unwrap();
    assert!(metrics.contains("meshd_raft_leader 1"), "{metrics}");
    let openapi = admin.openapi().await.unwrap();
    assert_eq!(openapi["openapi"], "3.1.0");
    world.stop().await;
}

#[test]
fn tap_messages_match_their_schemas() {
    let call = TappedCall {
        at: UnixMillis(1),
        side: "inbound".to_owned(),
        src: "web".to_owned(),
        dst: "orders".to_owned(),
        method: Some("GET".to_owned()),
        code: "503".to_owned(),
        took_us: 1,
        template: Some("/v2/*".to_owned()),
        route: Some("service.orders/route[0]".to_owned()),
        trace: Some("0af7651916cd43dd8448eb211c80319c".to_owned()),
        marks: Some("retried".to_owned()),
        grpc: Some("UNAVAILABLE".to_owned()),
        sent: Some(0),
        received: Some(7),
        ..TappedCall::default()
    };
    let all = [
        TapEvent::Begun,
        TapEvent::Call(Box::new(call)),
        TapEvent::LeftOut(1),
        TapEvent::Missing("it is away".to_owned()),
    ];
    for told in all {
        assert_matches_schema("TapLine", &TapLine { node: "web-7".parse().unwrap(), told });
    }
    let service = "orders".parse().unwrap();
    let status = Some("5xx".parse().unwrap());
    let filter =
        TapFilter { service, to: None, from: None, path: None, method: None, status, when: None };
    assert_matches_schema("TapRequest", &TapRequest { filter, nodes: Vec::new(), seconds: 1 });
}

#[test]
fn requests_match_their_schemas() {
    let services = vec!["pay-*".parse().unwrap()];
    let purposes = [
        TokenPurpose::Node { name: None, policy: NodePolicy { services: services.clone() } },
        TokenPurpose::Server { name: Some("ctl-2".parse().unwrap()) },
        TokenPurpose::Api { role: Role::Operator { services } },
        TokenPurpose::Api { role: Role::Viewer },
    ];
    for purpose in purposes {
        let note = String::new();
        assert_matches_schema(
            "CreateTokenRequest",
            &CreateTokenRequest { purpose, ttl_seconds: 1, note },
        );
    }
    let whats =
        [Revoked::Serial("1f".to_owned()), Revoked::Key(mesh_core::catalog::KeyHash([0; 32]))];
    for what in whats {
        assert_matches_schema("RevokeRequest", &RevokeRequest { what, reason: String::new() });
    }
}

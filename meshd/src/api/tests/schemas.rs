//! Tests that the server's responses match its OpenAPI document.

use mesh_core::api::{
    ApplyRequest, ConfirmRequest, CreateTokenRequest, LoginRequest, RevokeRequest, RollbackRequest,
    TapLine, TapRequest, TapTold, TokenPurpose,
};
use mesh_core::audit::AuditOf;
use mesh_core::catalog::NodePolicy;
use mesh_core::query::{TapFilter, TappedCall};
use mesh_core::time::UnixMillis;
use mesh_core::trust::{Revoked, Role};
use mesh_core::why::{WhyCaller, WhyHttp, WhyQuery};
use mesh_net::client::ReadOptions;
use mesh_net::csr;
use serde::Serialize;

use super::world::World;
use crate::api::schema::{body, check};

fn fits<T: Serialize>(name: &str, value: &T) {
    let value = serde_json::to_value(value).unwrap();
    check(&value, &body(name), name).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn responses_match_their_schemas() {
    let world = World::new().await;
    let node = world.enrol("web-7", &["orders"]).await;
    let written = node.register(&["orders"]).await.unwrap();
    fits("Written", &written);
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
    fits("ApplyRequest", &apply);
    let admin = &world.admin;
    fits("ApplyAnswer", &admin.apply_policy(&apply).await.unwrap());
    let back = RollbackRequest {
        version: 0,
        expected: None,
        dry_run: false,
        message: String::new(),
        confirm_seconds: Some(60),
    };
    fits("RollbackRequest", &back);
    fits("ApplyAnswer", &admin.rollback_policy(&back).await.unwrap());
    let read = ReadOptions::default;
    fits("PolicyHistory", &admin.policy_versions(9, read()).await.unwrap().value);
    fits("VersionTexts", &admin.policy_version(1, read()).await.unwrap().value);
    let undo = ConfirmRequest { version: None, keep: false };
    fits("ConfirmRequest", &undo);
    fits("ApplyAnswer", &admin.confirm_policy(&undo).await.unwrap());
    let (operator, csr_pem) = ("alice".parse().unwrap(), csr::generate().unwrap().1);
    let login = LoginRequest { operator, ttl_seconds: 60, csr_pem };
    fits("LoginRequest", &login);
    fits("LeafAnswer", &admin.login(&login).await.unwrap());
    fits("Vec<LoginInfo>", &admin.logins(read()).await.unwrap().value);
    let (name, service) = ("web-7".parse().unwrap(), "orders".parse().unwrap());
    fits("ServerStatus", &admin.status().await.unwrap().value);
    fits("Ready", &admin.ready().await.unwrap());
    fits("BundleAnswer", &admin.bundle(read()).await.unwrap().value);
    fits("Vec<ServerInfo>", &admin.servers(read()).await.unwrap().value);
    fits("AuditAnswer", &admin.audit(0, AuditOf::Admins, read()).await.unwrap().value);
    fits("Vec<TokenInfo>", &admin.tokens(read()).await.unwrap().value);
    fits("Vec<Node>", &admin.nodes(read()).await.unwrap().value);
    fits("NodeAnswer", &admin.node(&name, read()).await.unwrap().value);
    fits("Vec<ServiceSummary>", &admin.services(read()).await.unwrap().value);
    fits("ServiceAnswer", &admin.service(&service, read()).await.unwrap().value);
    fits("Vec<InstanceHealth>", &admin.health(&service, false, read()).await.unwrap().value);
    fits("PolicyList", &admin.policy(read()).await.unwrap().value);
    fits("PolicyText", &admin.policy_object("service.orders", read()).await.unwrap().value);
    fits("Vec<AgentStatus>", &admin.agents(ReadOptions::default()).await.unwrap().value);
    for method in ["GET", "PUT"] {
        let (method, path) = (method.to_owned(), "/".to_owned());
        let query = WhyQuery {
            from: WhyCaller::Service("web".parse().unwrap()),
            to: service.clone(),
            http: Some(WhyHttp { method, path, headers: vec![("a".to_owned(), "b".to_owned())] }),
        };
        fits("WhyQuery", &query);
        fits("WhyAnswer", &admin.why(&query).await.unwrap().value);
    }
    fits("EventsAnswer", &admin.events(0).await.unwrap());
    fits("Report", &admin.report().await.unwrap());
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
        TapTold::Begun,
        TapTold::Call(Box::new(call)),
        TapTold::LeftOut(1),
        TapTold::Missing("it is away".to_owned()),
    ];
    for told in all {
        fits("TapLine", &TapLine { node: "web-7".parse().unwrap(), told });
    }
    let service = "orders".parse().unwrap();
    let status = Some("5xx".parse().unwrap());
    let filter =
        TapFilter { service, to: None, from: None, path: None, method: None, status, when: None };
    fits("TapRequest", &TapRequest { filter, nodes: Vec::new(), seconds: 1 });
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
        fits("CreateTokenRequest", &CreateTokenRequest { purpose, ttl_seconds: 1, note });
    }
    let whats =
        [Revoked::Serial("1f".to_owned()), Revoked::Key(mesh_core::catalog::KeyHash([0; 32]))];
    for what in whats {
        fits("RevokeRequest", &RevokeRequest { what, reason: String::new() });
    }
}

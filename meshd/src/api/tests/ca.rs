//! Tests for CA rotation through the API of a running server.

use std::time::Duration;

use mesh_core::api::{
    CaStatus, CaStepAction, CaStepRequest, ImportRequest, IssueRequest, RenewRequest,
    RevokeRequest, RotateRequest, RotationInfo,
};
use mesh_core::identity::{CaRole, SpiffeId};
use mesh_core::rotation::Scope;
use mesh_core::trust::{Principal, Revoked, Role};
use mesh_net::client::{ClientBuilder, ReadOptions, Trust};
use mesh_net::csr;
use mesh_net::tls::{PeerIdentity, Svid, SvidSource, peer_identity};

use super::world::TestServer;
use crate::api::Peer;
use crate::api::auth::authenticate;

async fn status(world: &TestServer) -> CaStatus {
    world.admin.ca(ReadOptions::default()).await.unwrap().value
}

/// Waits until the CA status satisfies `done`.
async fn until(world: &TestServer, what: &str, done: impl Fn(&CaStatus) -> bool) -> CaStatus {
    let look = async {
        loop {
            let status = status(world).await;
            if done(&status) {
                return status;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), look).await.unwrap_or_else(|_| panic!("{what}"))
}

fn phase(status: &CaStatus) -> Option<&str> {
    status.rotation.as_ref().map(|rotation| rotation.phase.as_str())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rotation_lists_pending_nodes_and_can_be_forced() {
    let world = TestServer::new().await;
    let node = world.enrol("web-7", &["web"]).await;
    let before = status(&world).await;
    assert_eq!((before.live, before.rotation, before.warnings), (1, None, vec![]));
    assert_eq!(before.anchor.issuer, before.anchor.subject);
    let begun = world
        .admin
        .rotate_ca(&RotateRequest { scope: Scope::Root, compromised: false })
        .await
        .unwrap();
    assert_eq!(begun.number, 1);
    let staged = status(&world).await;
    let RotationInfo { phase, waiting, other, .. } = staged.rotation.clone().unwrap();
    assert_eq!((phase.as_str(), waiting.len()), ("staged", 1));
    assert_eq!(waiting[0].node.as_str(), "web-7");
    assert!(waiting[0].why.contains("has not reported to the leader"), "{}", waiting[0].why);
    assert_eq!(staged.anchor, before.anchor, "the old one signs");
    let again = world
        .admin
        .rotate_ca(&RotateRequest { scope: Scope::Root, compromised: false })
        .await
        .unwrap_err();
    assert!(again.has_code("ca_rotation"), "{again}");
    let other_rotation = CaStepRequest { number: 7, step: CaStepAction::Force };
    let refused = world.admin.step_ca(&other_rotation).await.unwrap_err();
    assert!(refused.has_code("ca_rotation"), "{refused}");
    // An operator forces the rotation, and the missing nodes are recorded.
    let force = CaStepRequest { number: 1, step: CaStepAction::Force };
    world.admin.step_ca(&force).await.unwrap();
    let active = until(&world, "active", |s| self::phase(s) == Some("active")).await;
    let rotation = active.rotation.unwrap();
    assert_eq!(active.anchor, other, "the new one signs");
    assert_eq!(rotation.other, before.anchor);
    assert_eq!(rotation.missing.nodes[0].as_str(), "web-7");
    assert!(rotation.until.is_some());
    let abort = CaStepRequest { number: 1, step: CaStepAction::Abort };
    assert!(world.admin.step_ca(&abort).await.unwrap_err().has_code("ca_rotation"));
    // A client that only knows the old root CA can verify the server's new certificate.
    let renewed = async {
        loop {
            let old_only = world.client().build().unwrap();
            let answer = old_only.bundle(ReadOptions::default()).await.unwrap();
            if answer.value.fingerprints.len() == 2 {
                return answer;
            }
        }
    };
    tokio::time::timeout(Duration::from_secs(10), renewed).await.unwrap();
    let csr_pem = csr::csr_for(&node.key).unwrap();
    let leaf = node.client.renew(&RenewRequest { csr_pem }).await.unwrap();
    let svid = Svid::from_pem(&leaf.chain_pem, &node.key).unwrap();
    assert_eq!(svid.chain.len(), 3, "with the cross-certificate");
    // A new token pins the new root CA and an earlier token pins the old one. Both work.
    world.with_role(Role::Viewer).await.status().await.unwrap();
    world.node_token(&["*"]).await;
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rotation_survives_restart_and_can_be_aborted() {
    let world = TestServer::new().await;
    world.enrol("web-7", &["web"]).await;
    world.admin.rotate_ca(&RotateRequest { scope: Scope::Root, compromised: false }).await.unwrap();
    let before = status(&world).await;
    let world = world.restart().await;
    let after = status(&world).await;
    assert_eq!(after.rotation.as_ref().unwrap().staged_at, before.rotation.unwrap().staged_at);
    let abort = CaStepRequest { number: 1, step: CaStepAction::Abort };
    world.admin.step_ca(&abort).await.unwrap();
    let aborted = status(&world).await;
    assert_eq!((aborted.rotation, aborted.rotations), (None, 1));
    assert_eq!(aborted.anchor, before.anchor);
    // Without nodes, the rotation has nothing to wait for.
    world.admin.remove_node(&"web-7".parse().unwrap()).await.unwrap();
    world
        .admin
        .rotate_ca(&RotateRequest { scope: Scope::Intermediates, compromised: false })
        .await
        .unwrap();
    let active = until(&world, "active", |s| phase(s) == Some("active")).await;
    assert_eq!(active.anchor, before.anchor);
    for (old, new) in before.intermediates.iter().zip(&active.intermediates) {
        assert_ne!(old.fingerprint, new.fingerprint);
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn externally_signed_root_is_imported() {
    let world = TestServer::new().await;
    let early = world.admin.import_ca(&ImportRequest { cert_pem: world.ca_pem.clone() }).await;
    assert!(early.unwrap_err().has_code("ca_rotation"), "nothing was requested");
    let csr_pem = world.admin.ca_csr().await.unwrap().csr_pem;
    let kept = status(&world).await.request.unwrap();
    assert_eq!(kept.csr_pem, csr_pem);
    let wrong = ImportRequest { cert_pem: world.ca_pem.clone() };
    let wrong = world.admin.import_ca(&wrong).await.unwrap_err();
    assert!(wrong.to_string().contains("is for the key of the request"), "{wrong}");
    let csr = rcgen::CertificateSigningRequestParams::from_pem(&csr_pem).unwrap();
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let mut params = rcgen::CertificateParams::default();
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    params.distinguished_name.push(rcgen::DnType::CommonName, "Corporate Root");
    let corporate = rcgen::CertifiedIssuer::self_signed(params, key).unwrap();
    let cert_pem = csr.signed_by(&corporate).unwrap().pem();
    world.admin.import_ca(&ImportRequest { cert_pem }).await.unwrap();
    let active = until(&world, "active", |s| phase(s) == Some("active")).await;
    assert!(active.anchor.issuer.contains("Corporate Root"), "{}", active.anchor.issuer);
    assert_eq!(active.request, None);
    // Pinning the new root CA is enough, even though it is not self-signed.
    let pin = hex::decode(&active.anchor.fingerprint).unwrap().try_into().unwrap();
    let pinned = async {
        loop {
            let client = ClientBuilder::new([world.address.clone()]).trust(Trust::Pin(pin));
            if client.build().unwrap().bundle(ReadOptions::default()).await.is_ok() {
                return;
            }
        }
    };
    tokio::time::timeout(Duration::from_secs(20), pinned).await.unwrap();
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn compromised_ca_is_replaced_at_once_and_node_renews_by_key() {
    let world = TestServer::new().await;
    let node = world.enrol("web-7", &["web"]).await;
    node.register(&["web"]).await.unwrap();
    let before = status(&world).await;
    // Simulate an existing connection whose certificate was forged with the stolen keys.
    let known = peer_identity(Some(&node.svid.current().chain)).unwrap().unwrap();
    let SpiffeId { trust_domain, subject: _ } = &known.id;
    let id =
        SpiffeId::service(trust_domain, &"dc1".parse().unwrap(), &"prometheus".parse().unwrap());
    let forged =
        Peer { address: ([127, 0, 0, 1], 1).into(), identity: Some(PeerIdentity { id, ..known }) };
    let who = || authenticate(&world.server, None, Some(&forged)).unwrap();
    assert_eq!(who(), Principal::Service("prometheus".parse().unwrap()));
    let below = RotateRequest { scope: Scope::Intermediates, compromised: true };
    assert!(world.admin.rotate_ca(&below).await.unwrap_err().has_code("invalid"));
    let request = RotateRequest { scope: Scope::Root, compromised: true };
    world.admin.rotate_ca(&request).await.unwrap();
    let after = status(&world).await;
    assert_eq!((after.rotation, after.former.len()), (None, 1), "the node was not waited for");
    assert_ne!(after.anchor, before.anchor);
    let bundle = world.admin.bundle(ReadOptions::default()).await.unwrap().value;
    assert_eq!(bundle.fingerprints, [after.anchor.fingerprint]);
    // Retry on new connections until this server uses the new CA too.
    let renewed = async {
        loop {
            let csr_pem = csr::csr_for(&node.key).unwrap();
            let old = world.client().identity(node.svid.clone()).build().unwrap();
            match old.renew(&RenewRequest { csr_pem }).await {
                // The server must also have loaded the new deny list.
                Ok(leaf) if leaf.roots_pem == bundle.roots_pem && who() == Principal::Anonymous => {
                    return leaf;
                }
                Ok(_) | Err(_) => tokio::time::sleep(Duration::from_millis(50)).await,
            }
        }
    };
    let leaf = tokio::time::timeout(Duration::from_secs(30), renewed).await.unwrap();
    let old = world.client().identity(node.svid.clone()).build().unwrap();
    let (key, csr_pem) = csr::generate().unwrap();
    let issue = IssueRequest { service: "web".parse().unwrap(), csr_pem };
    let refused = old.issue(&issue).await.unwrap_err();
    assert!(refused.has_code("certificate_expired"), "{refused}");
    assert_eq!(who(), Principal::Anonymous);
    let svid = SvidSource::new(Svid::from_pem(&leaf.chain_pem, &node.key).unwrap());
    let new = world.client().identity(svid).build().unwrap();
    let web = new.issue(&issue).await.unwrap();
    assert!(Svid::from_pem(&web.chain_pem, &key).is_ok());
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn compromise_during_rotation_replaces_both_cas() {
    for middle in ["staged", "active"] {
        let world = TestServer::new().await;
        let node = world.enrol("web-7", &["web"]).await;
        let rotate = |compromised| RotateRequest { scope: Scope::Root, compromised };
        world.admin.rotate_ca(&rotate(false)).await.unwrap();
        if middle == "active" {
            let force = CaStepRequest { number: 1, step: CaStepAction::Force };
            world.admin.step_ca(&force).await.unwrap();
        }
        until(&world, middle, |s| phase(s) == Some(middle)).await;
        assert_eq!(world.admin.rotate_ca(&rotate(true)).await.unwrap().number, 2, "{middle}");
        assert_eq!(status(&world).await.rotation, None, "{middle}");
        let denied = world.server.node.state().bundle().unwrap().revoked;
        assert_eq!(denied.len(), 2 * CaRole::ALL.len(), "{middle}: the issuers of both");
        let first = denied.iter().filter(|one| one.reason.starts_with("rotation 1 ended")).count();
        let want = if middle == "active" { CaRole::ALL.len() } else { 0 };
        assert_eq!(
            first, want,
            "{middle}: retired issuers are revoked before the state drops them"
        );
        let old = peer_identity(Some(&node.svid.current().chain)).unwrap().unwrap();
        let is_denied = |key| denied.iter().any(|one| one.what == Revoked::Key(key));
        assert!(old.beside.into_iter().any(is_denied), "{middle}");
        world.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_key_of_an_active_issuer_cannot_be_revoked() {
    let world = TestServer::new().await;
    let node = world.enrol("web-7", &["web"]).await;
    let issuer = peer_identity(Some(&node.svid.current().chain)).unwrap().unwrap().beside[0];
    let request = RevokeRequest { what: Revoked::Key(issuer), reason: String::new() };
    let refused = world.admin.revoke(&request).await.unwrap_err();
    assert!(refused.to_string().contains("mesh ca rotate --compromised"), "{refused}");
    assert_eq!(world.server.node.state().bundle().unwrap().revoked, []);
    world.stop().await;
}

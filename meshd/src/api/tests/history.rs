//! Tests for policy versions over the API: listing, showing, rollback, and automatic rollback
//! without confirmation.

use std::time::Duration;

use mesh_core::api::{
    ApplyRequest, ConfirmRequest, RollbackRequest, ScopedApplyRequest, VersionInfo,
};
use mesh_core::trust::Role;
use mesh_net::client::{Client, ErrorKind, ReadOptions};

use super::world::TestServer;

pub(super) fn apply(files: &[(&str, &str)]) -> ApplyRequest {
    let files = files.iter().map(|(name, text)| ((*name).to_owned(), (*text).to_owned()));
    ApplyRequest {
        expected: None,
        files: files.collect(),
        prune: true,
        dry_run: false,
        message: "test".to_owned(),
        confirm_seconds: None,
    }
}

fn rollback_to(version: u64) -> RollbackRequest {
    let message = String::new();
    RollbackRequest { version, expected: None, dry_run: false, message, confirm_seconds: None }
}

async fn log(client: &Client) -> Vec<VersionInfo> {
    client.policy_versions(u64::MAX, ReadOptions::consistent()).await.unwrap().value.versions
}

async fn texts(client: &Client, version: u64) -> Vec<(String, String)> {
    client.policy_version(version, ReadOptions::consistent()).await.unwrap().value.files
}

const WEB: (&str, &str) = ("web.toml", "[service.web]\n");
const PAY: (&str, &str) = ("pay.toml", "# of pay\n[service.pay-eu]\n");

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_apply_creates_a_restorable_version() {
    let world = TestServer::new().await;
    let admin = &world.admin;
    for files in [&[WEB][..], &[WEB, PAY], &[("web.toml", "[service.web]\nprotocol = \"http\"\n")]]
    {
        admin.apply_policy(&apply(files)).await.unwrap();
    }
    let names = |names: &[String]| names.join(",");
    let changes = log(admin)
        .await
        .into_iter()
        .map(|one| (one.version, names(&one.added), names(&one.changed), names(&one.removed)));
    let want = [(3, "", "web.toml", "pay.toml"), (2, "pay.toml", "", ""), (1, "web.toml", "", "")];
    let want = want.map(|(v, a, b, c)| (v, a.to_owned(), b.to_owned(), c.to_owned()));
    assert_eq!(changes.collect::<Vec<_>>(), want);
    let owned = |(name, text): (&str, &str)| (name.to_owned(), text.to_owned());
    assert_eq!(texts(admin, 2).await, [owned(PAY), owned(WEB)]);
    let plan = admin.rollback_policy(&RollbackRequest { dry_run: true, ..rollback_to(2) }).await;
    let plan = plan.unwrap();
    assert_eq!(
        (plan.version, plan.added, plan.changed.len()),
        (3, vec!["service.pay-eu".into()], 1)
    );
    // A rollback leaves other teams' files alone, and is refused if only those differ.
    let role = |glob: &str| Role::Operator { services: vec![glob.parse().unwrap()] };
    let operator = world.with_role(role("pay-*")).await;
    let own = RollbackRequest { dry_run: true, ..rollback_to(2) };
    let own = operator.rollback_policy(&own).await.unwrap();
    assert_eq!((own.added, own.changed), (vec!["service.pay-eu".into()], Vec::new()));
    let refused = operator.rollback_policy(&rollback_to(1)).await.unwrap_err();
    assert!(refused.has_code("forbidden"), "{refused}");
    let done = admin.rollback_policy(&rollback_to(2)).await.unwrap();
    assert_eq!((done.version, texts(admin, 4).await), (4, texts(admin, 2).await));
    assert_eq!(log(admin).await[0].message, "back to v2");
    let gone = admin.rollback_policy(&rollback_to(9)).await.unwrap_err();
    assert_eq!(gone.kind(), ErrorKind::NotFound, "{gone}");
    let stale = RollbackRequest { expected: Some(3), ..rollback_to(1) };
    assert_eq!(admin.rollback_policy(&stale).await.unwrap_err().kind(), ErrorKind::Conflict);
    let emptied = ScopedApplyRequest::new(apply(&[("pay.toml", "")]), None, true);
    operator.apply_scoped_policy(&emptied).await.unwrap();
    operator.rollback_policy(&rollback_to(4)).await.unwrap();
    // The history survives a restart.
    let before = log(admin).await;
    let world = world.restart().await;
    assert_eq!(log(&world.admin).await, before);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unconfirmed_version_is_rolled_back() {
    let world = TestServer::new().await;
    let admin = &world.admin;
    admin.apply_policy(&apply(&[WEB])).await.unwrap();
    let on_trial = |seconds| ApplyRequest { confirm_seconds: Some(seconds), ..apply(&[PAY]) };
    for seconds in [0, 86_401] {
        let wrong = admin.apply_policy(&on_trial(seconds)).await.unwrap_err();
        assert_eq!(wrong.kind(), ErrorKind::Invalid, "{wrong}");
    }
    let tried = admin.apply_policy(&on_trial(3)).await.unwrap();
    assert!(tried.version == 2 && tried.confirm_until.is_some(), "{tried:?}");
    let taken_back = async {
        while world.server.node.state().policy.version < 3 {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), taken_back).await.unwrap();
    assert_eq!(texts(admin, 3).await, texts(admin, 1).await);
    let entry = log(admin).await.remove(0);
    let said = (entry.by.as_str(), entry.message.as_str());
    assert_eq!(said, ("server:ctl-1", "v2 was not confirmed in time"));
    // The next version is confirmed, and the one after it is rolled back manually.
    admin.apply_policy(&on_trial(3600)).await.unwrap();
    let busy = admin.apply_policy(&apply(&[WEB])).await.unwrap_err();
    assert!(
        busy.has_code("on_trial") && busy.to_string().contains("mesh policy confirm"),
        "{busy}"
    );
    let end = |version, keep| ConfirmRequest { version, keep };
    let wrong = admin.confirm_policy(&end(Some(3), true)).await.unwrap_err();
    assert_eq!(wrong.kind(), ErrorKind::NotFound, "{wrong}");
    let kept = admin.confirm_policy(&end(None, true)).await.unwrap();
    assert_eq!((kept.version, kept.added.len() + kept.removed.len()), (4, 0));
    let back = RollbackRequest { confirm_seconds: Some(3600), ..rollback_to(1) };
    admin.rollback_policy(&back).await.unwrap();
    let undone = admin.confirm_policy(&end(Some(5), false)).await.unwrap();
    assert_eq!((undone.version, undone.added), (6, vec!["service.pay-eu".to_owned()]));
    assert_eq!(texts(admin, 6).await, texts(admin, 4).await);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn admin_can_force_a_change_past_an_operators_pending_version() {
    let world = TestServer::new().await;
    let operator =
        world.with_role(Role::Operator { services: vec!["pay-*".parse().unwrap()] }).await;
    let pending = ApplyRequest { confirm_seconds: Some(3600), ..apply(&[PAY]) };
    operator.apply_policy(&pending).await.unwrap();
    let forced = |text: &str, dry_run| {
        let request = ApplyRequest { dry_run, ..apply(&[("now.toml", text)]) };
        ScopedApplyRequest::new(request, Some("security".to_owned()), true)
    };
    let deny = "[[deny.pay-eu]]\nname = \"now\"\nfrom = [\"*\"]\n";
    let busy = operator.apply_scoped_policy(&forced(deny, false)).await.unwrap_err();
    assert!(busy.has_code("on_trial"), "{busy}");
    // Neither an invalid change nor a dry run rolls the pending version back.
    world.admin.apply_scoped_policy(&forced("[nonsense]", false)).await.unwrap_err();
    world.admin.apply_scoped_policy(&forced(deny, true)).await.unwrap();
    assert_eq!(log(&world.admin).await.len(), 1);
    let done = world.admin.apply_scoped_policy(&forced(deny, false)).await.unwrap();
    assert!(done.warnings.iter().any(|text| text.contains("rolls back v1")), "{done:?}");
    let want = [("security//now.toml".to_owned(), deny.to_owned())];
    assert_eq!(texts(&world.admin, done.version).await, want);
    world.stop().await;
}

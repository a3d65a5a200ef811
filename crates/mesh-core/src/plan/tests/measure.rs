//! Measures the time of a large replay.

use super::*;

#[test]
#[ignore = "a measurement: run it in a release build, with --nocapture"]
#[allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "it measures time")]
fn measure_a_plan_of_1000_services_5000_rules_and_200000_rows() {
    let mut mesh = World::new();
    let [before, after] = ["GET", "PUT"].map(|first_method| {
        let files = (0..1_000).map(|service| {
            let mut text = format!("[service.s{service}]\nprotocol = 'http'\n");
            for rule in 0..5 {
                let method = if rule == 0 { first_method } else { "GET" };
                let http = format!("{{ methods = ['{method}'], path_prefix = '/r{rule}' }}");
                text += &format!("[[allow.s{service}]]\nfrom = ['*']\nhttp = [{http}]\n");
            }
            crate::testing::file(&format!("s{service}.toml"), &text)
        });
        mesh.apply_ok(&crate::testing::admin(), crate::testing::files(files.collect(), &[]));
        MeshState::clone(&mesh.state)
    });
    let mut row = record(&[&before], ("web", "GET", "/", ""));
    let history = history((0..200_000).map(|number| {
        row.target.service = name(&format!("s{}", number / 200));
        row.kind.path = format!("/r{}/{{id}}/p{number}", number % 5).into();
        row.clone()
    }));
    assert_eq!(history.rows_after(None).count(), 200_000);
    let started = std::time::Instant::now();
    let replay = run(&before, &after, &history);
    println!("compared and replayed in {:?}", started.elapsed());
    assert_eq!(replay.targets.iter().map(|target| target.breaks).sum::<u64>(), 40_000);
}

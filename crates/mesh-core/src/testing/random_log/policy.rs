//! Random policy. The files in `../policy` have every table and key between them.
//!
//! A paragraph that begins with `# Level N` is optional, and needs that feature level.

use crate::command::CommandKind;
use crate::feature::Feature;
use crate::policy::PolicyObject;
use crate::state::ClusterState;
use crate::testing::{TestRng, file, files, with_confirmation};

/// Each file with the feature level that its other paragraphs need.
const FILES: [(&str, &str, u32); 5] = [
    ("shop.toml", include_str!("../policy/shop.toml"), 1),
    ("shop.toml", include_str!("../policy/shop.toml"), 1),
    ("backends.toml", include_str!("../policy/backends.toml"), 1),
    ("sites.toml", include_str!("../policy/sites.toml"), 4),
    ("shared.toml", include_str!("../policy/shared.toml"), 4),
];

pub(super) fn any_apply(rng: &mut TestRng, state: &ClusterState) -> CommandKind {
    let level = state.feature_level + u32::from(rng.below(12) == 0);
    let choices: Vec<_> = FILES.iter().filter(|(_, _, needed)| *needed <= level).collect();
    let (name, text, _) = rng.pick(&choices);
    if rng.below(12) == 0 {
        return files(Vec::new(), &[name]);
    }
    let mut text = any_paragraphs(rng, text, level);
    if rng.below(3) == 0 {
        // The next release of a rollout.
        text = text.replace("v = \"2\"", "v = \"3\"");
    }
    if level >= Feature::Releases.level() && rng.below(2) == 0 {
        text = text.replace("from = \"v1\"\nto = \"v2\"\n", "");
    }
    if rng.below(4) == 0 {
        text = text.replace("[defaults]", "[defaults]\nprotocol = \"http\"");
    }
    if level >= Feature::Transparency.level() && rng.below(3) == 0 {
        let key = format!("[defaults]\ntransparent = {}", rng.below(4) > 0);
        text = text.replace("[defaults]", &key);
    }
    let mut file = file(name, &text);
    let is_remote_only = super::tables::are_supported(state) && rng.below(3) == 0;
    for object in file.objects.iter_mut().filter(|_| is_remote_only) {
        if let PolicyObject::External(external) = object {
            external.hosts.iter_mut().for_each(|host| *host = host.with_remote_only(true));
        }
    }
    let mut apply = files(vec![file], &[]);
    if let CommandKind::ApplyPolicy1(apply) = &mut apply {
        apply.expected = (rng.below(4) == 0).then(|| state.policy.version + rng.below(8) / 7);
    }
    if rng.below(6) == 0 { with_confirmation(apply, 60_000) } else { apply }
}

fn any_paragraphs(rng: &mut TestRng, text: &str, level: u32) -> String {
    let dropped_in_four = rng.below(3);
    let is_kept = |paragraph: &&str| match paragraph.strip_prefix("# Level ") {
        Some(rest) => {
            let needed: u32 = rest.lines().next().unwrap().parse().unwrap();
            needed <= level && rng.below(4) >= dropped_in_four
        }
        None => true,
    };
    text.split("\n\n").filter(is_kept).collect::<Vec<_>>().join("\n\n")
}

//! Looks up local users and groups in `/etc/passwd` and `/etc/group`.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

/// The id of the group `name` in `/etc/group`.
pub(crate) fn group_id(name: &str) -> Option<u32> {
    find_group(&read("/etc/group"), name)
}

/// Whether `/etc/group` lists the user as a member of the group.
pub(crate) fn is_member(uid: u32, gid: u32) -> bool {
    let Some(name) = user_name(&read("/etc/passwd"), uid) else { return false };
    lists_member(&read("/etc/group"), gid, &name)
}

/// Returns the user's primary group from `/etc/passwd`.
pub(crate) fn primary_group(uid: u32) -> Option<u32> {
    user_group(&read("/etc/passwd"), uid)
}

/// Returns the uid of each user in `/etc/passwd`, by name.
pub(crate) fn user_ids() -> BTreeMap<String, u32> {
    parse_user_ids(&read("/etc/passwd"))
}

fn parse_user_ids(users: &str) -> BTreeMap<String, u32> {
    let mut uids = BTreeMap::new();
    for fields in lines(users) {
        if let [name, _, uid, ..] = fields.as_slice()
            && let Ok(uid) = uid.parse::<u32>()
        {
            uids.entry((*name).to_owned()).or_insert(uid);
        }
    }
    uids
}

fn read(path: &str) -> String {
    let path = Path::new(path);
    fs::read_to_string(path)
        .inspect_err(|error| tracing::warn!(path = %path.display(), "cannot read: {error}"))
        .unwrap_or_default()
}

fn find_group(groups: &str, name: &str) -> Option<u32> {
    lines(groups).find(|fields| fields.first() == Some(&name))?.get(2)?.parse().ok()
}

fn user_name(users: &str, uid: u32) -> Option<String> {
    let uid = uid.to_string();
    let user = lines(users).find(|fields| fields.get(2) == Some(&uid.as_str()))?;
    user.first().map(|name| (*name).to_owned())
}

fn user_group(users: &str, uid: u32) -> Option<u32> {
    let uid = uid.to_string();
    lines(users).find(|fields| fields.get(2) == Some(&uid.as_str()))?.get(3)?.parse().ok()
}

fn lists_member(groups: &str, gid: u32, user: &str) -> bool {
    let gid = gid.to_string();
    lines(groups).filter(|fields| fields.get(2) == Some(&gid.as_str())).any(|fields| {
        fields.get(3).is_some_and(|users| users.split(',').any(|u| u == user && !u.is_empty()))
    })
}

fn lines(text: &str) -> impl Iterator<Item = Vec<&str>> {
    text.lines().map(|line| line.split(':').collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    const GROUPS: &str = "root:x:0:\nmesh:x:990:ann,bob\nmeshy:x:991:eve\n";

    const USERS: &str = "root:x:0:0::/root:/bin/sh\nann:x:1000:1000::/home/ann:/bin/sh\n";

    #[test]
    fn groups_and_users_are_found() {
        assert_eq!(find_group(GROUPS, "mesh"), Some(990));
        assert_eq!(find_group(GROUPS, "nobody"), None);
        assert_eq!(user_name(USERS, 1000).as_deref(), Some("ann"));
        assert_eq!((user_group(USERS, 1000), user_group(USERS, 7)), (Some(1000), None));
        assert_eq!(parse_user_ids(USERS).get("ann"), Some(&1000));
        assert!(lists_member(GROUPS, 990, "bob"));
        assert!(!lists_member(GROUPS, 990, "eve"));
        assert!(!lists_member(GROUPS, 0, ""), "an empty list has no members");
    }
}

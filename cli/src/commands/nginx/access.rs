//! Translates `allow`, `deny`, `auth_basic` and `satisfy`.

use mesh_core::intercept::{InvalidNet, Net};

use super::config::Directive;
use super::notes::{Gap, Notes};
use super::scope::Scope;

/// Who may use a location.
#[derive(Default)]
pub(super) struct Access<'a> {
    pub(super) clients: Clients,
    pub(super) password: Option<Password<'a>>,
}

/// As in a route, `denied` takes precedence.
#[derive(Default)]
pub(super) struct Clients {
    pub(super) allowed: Vec<Net>,
    pub(super) denied: Vec<Net>,
    /// Whether only those in `allowed` are served, if any.
    pub(super) denies_others: bool,
    allows_others: bool,
}

pub(super) struct Password<'a> {
    pub(super) realm: &'a Directive,
    pub(super) file: &'a str,
    /// The clients that need none.
    pub(super) public_clients: Vec<Net>,
}

impl<'a> Access<'a> {
    pub(super) fn of(scope: &Scope<'a>, notes: &mut Notes) -> Result<Self, Gap> {
        let mut clients = Clients::of(&scope.all(&["allow", "deny"]), notes)?;
        let realm = scope.get("auth_basic").filter(|realm| realm.arg(0) != "off");
        let Some((realm, file)) = realm.zip(scope.get("auth_basic_user_file")) else {
            return Ok(Self { clients, password: None });
        };
        if realm.arg(0).contains('$') || file.arg(0).contains('$') {
            return Err(Gap::new(realm, "a variable decides on the password"));
        }
        let mut password = Password { realm, file: file.arg(0), public_clients: Vec::new() };
        if scope.has("satisfy", "any") {
            let Clients { allowed, denied, allows_others, .. } = std::mem::take(&mut clients);
            if allows_others && denied.is_empty() {
                return Ok(Self::default());
            }
            let count = allowed.len() + usize::from(allows_others);
            let overlaps = |network: &Net| denied.iter().any(|other| overlap(network, other));
            password.public_clients =
                allowed.into_iter().filter(|network| !overlaps(network)).collect();
            if password.public_clients.len() < count {
                notes.differs(realm, "a network with a `deny` within it needs the password too");
            }
        }
        Ok(Self { clients, password: Some(password) })
    }
}

impl Clients {
    /// In nginx, the first of `rules` that has the client decides.
    fn of(rules: &[&Directive], notes: &mut Notes) -> Result<Self, Gap> {
        let mut all = Self::default();
        for rule in rules.iter().filter(|rule| rule.arg(0) != "unix:") {
            let is_allow = rule.name == "allow";
            let network = match rule.arg(0).parse() {
                Ok(network) | Err(InvalidNet::Bits { meant: network, .. }) => network,
                Err(_) if rule.arg(0) == "all" => {
                    (all.allows_others, all.denies_others) = (is_allow, !is_allow);
                    break;
                }
                Err(_) => return Err(Gap::new(rule, "it is no IP address or network")),
            };
            if is_allow {
                all.allowed.push(network);
            } else if !all.allowed.iter().any(|earlier| earlier.covers(&network)) {
                if all.allowed.iter().any(|earlier| network.covers(earlier)) {
                    notes.differs(rule, "it also denies the network that an earlier `allow` has");
                }
                all.denied.push(network);
            }
        }
        Ok(all)
    }
}

fn overlap(one: &Net, other: &Net) -> bool {
    one.covers(other) || other.covers(one)
}

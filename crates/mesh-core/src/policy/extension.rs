//! Policy tables that the per-service index does not store.
//!
//! Each kind implements [`PolicyTable`], so code that handles any policy object needs one case for
//! all of them.

use super::{Extension, Origin, PolicyObject, ServicePolicy};
use crate::catalog::ServiceGlob;
use crate::name::ServiceName;

/// What a table applies to, which decides who may write it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TableScope<'a> {
    /// One service. An operator's token must cover it.
    Service(&'a ServiceName),
    /// Every service that a pattern matches. An operator's token must cover the whole pattern.
    Pattern(&'a ServiceGlob),
    /// The whole mesh. Only admins may write the table.
    Mesh,
}

/// The rest of the policy, for validating a table.
pub trait CheckContext {
    /// Returns the `[service.NAME]` table of `service`.
    fn service(&self, service: &ServiceName) -> Option<&ServicePolicy>;
    /// Returns whether `service` has an `[external.NAME]` table.
    fn is_external(&self, service: &ServiceName) -> bool;
    /// Returns why `service` is not an HTTP service, worded to follow "but".
    fn not_http(&self, service: &ServiceName) -> Option<String>;
    /// Returns the extension tables of `service`, in file order.
    fn tables(&self, service: &ServiceName) -> &[&Extension];
}

/// The behavior that every extension table has.
pub trait PolicyTable {
    /// Returns the ID, such as `rollout.orders`. It must be unique in the policy.
    fn id(&self) -> String;
    /// Returns what the table applies to.
    fn scope(&self) -> TableScope<'_>;
    /// Returns where the table is defined.
    fn origin(&self) -> &Origin;
    /// Describes the table in a few words, for listings.
    fn summary(&self) -> String;
    /// Appends the table as TOML that parses to the same table.
    fn print(&self, out: &mut String);
    /// Returns the errors that involve other tables.
    fn check(&self, _policy: &dyn CheckContext) -> Vec<String> {
        Vec::new()
    }
}

/// A type that [`Extension`] can hold.
pub trait ExtensionKind: PolicyTable {
    /// Returns the table in `object`, if it has this type.
    fn of(object: &PolicyObject) -> Option<&Self>;
}

macro_rules! extensions {
    ($($(#[$doc:meta])* $variant:ident($table:ty) = $feature:ident,)*) => {
        /// A policy table that the per-service index does not store.
        #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
        pub enum Extension {
            $($(#[$doc])* $variant(Box<$table>),)*
        }

        impl Extension {
            /// Returns the table.
            pub fn table(&self) -> &dyn PolicyTable {
                match *self {
                    $(Self::$variant(ref table) => &**table,)*
                }
            }

            pub(crate) fn feature(&self) -> Feature {
                match self {
                    Self::Rollout(table) if !table.names_subsets() => Feature::Releases,
                    $(Self::$variant(_) => Feature::$feature,)*
                }
            }

            /// Returns the name of the table's Rust type.
            pub(crate) fn type_name(&self) -> &'static str {
                match self {
                    $(Self::$variant(_) => std::any::type_name::<$table>(),)*
                }
            }
        }

        $(
            impl From<$table> for PolicyObject {
                fn from(table: $table) -> Self {
                    Self::Extension(Extension::$variant(Box::new(table)))
                }
            }

            impl ExtensionKind for $table {
                fn of(object: &PolicyObject) -> Option<&Self> {
                    match object {
                        PolicyObject::Extension(Extension::$variant(table)) => Some(table),
                        _ => None,
                    }
                }
            }
        )*
    };
}

pub(super) use extensions;

macro_rules! added_tables {
    ($($(#[$doc:meta])* $variant:ident($table:ty) = $feature:ident,)*) => {
        /// A policy table for the whole mesh that is newer than [`Extension`], which cannot gain a
        /// variant. It is stored in a [`ServiceOptions`] that has nothing else.
        #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
        #[non_exhaustive]
        pub enum AddedTable {
            $($(#[$doc])* $variant($table),)*
        }

        impl AddedTable {
            fn table(&self) -> &dyn PolicyTable {
                match self {
                    $(Self::$variant(table) => table,)*
                }
            }

            fn feature(&self) -> Feature {
                if let Self::Peer(table) = self {
                    return table.feature();
                }
                match self {
                    $(Self::$variant(_) => Feature::$feature,)*
                }
            }

            /// Returns the name of the table's Rust type.
            pub(crate) fn type_name(&self) -> &'static str {
                match self {
                    $(Self::$variant(_) => std::any::type_name::<$table>(),)*
                }
            }
        }

        $(
            impl From<$table> for PolicyObject {
                fn from(table: $table) -> Self {
                    let (service, origin) = (ServiceName::whole_mesh(), table.origin().clone());
                    let mut object =
                        ServiceOptions::new(service.clone(), ProxyOptions::DEFAULT, origin);
                    object.added = Some(Box::new(AddedTable::$variant(table)));
                    Self::Options(object)
                }
            }

            impl ExtensionKind for $table {
                fn of(object: &PolicyObject) -> Option<&Self> {
                    match object.added_table()? {
                        AddedTable::$variant(table) => Some(table),
                        _ => None,
                    }
                }
            }
        )*
    };
}

pub(super) use added_tables;

//! Two versions of a crate, `old` and `new`, on which `check` tests its own rules.

pub use both::*;
#[cfg(new)]
pub use new::*;
#[cfg(old)]
pub use old::*;

mod both {
    pub struct Unchanged<T>(pub T);
}

#[cfg(old)]
mod old {
    pub fn removed() {}
    pub fn parameter(_: u8) {}
    pub fn result() -> Option<u8> {}
    pub fn bound<T: Clone>(_: T) {}
    pub const fn constant() {}
    pub async fn asynchronous() {}
    pub const TYPED: u8 = 1;
    pub struct Field { pub a: u8 }
    pub struct GainsField { pub a: u8 }
    pub struct GainsPrivateField { pub a: u8 }
    pub struct GainsTupleField(pub u8);
    pub struct ClosedStruct { pub a: u8 }
    pub enum ClosedEnum { A }
    pub enum GainsVariant { A }
    pub enum Variants { GainsField { a: u8 }, Closed { a: u8 }, Payload(u8) }
    #[derive(Clone)]
    pub struct LosesDerive(u8);
    pub struct LosesSend(u8);
    pub struct LosesFrom(u8);
    impl From<LosesFrom> for u8 { fn from(_: LosesFrom) -> u8 {} }
    pub struct Methods(u8);
    impl Methods { pub fn receiver(&self) {} }
    pub trait Trait { fn loses_default(&self) {} fn gains_default(&self); }
    pub trait GainsSupertrait {}
    pub fn unnameable() -> hidden::Unnameable {}
    mod hidden { pub struct Unnameable { pub a: u8 } }
    pub fn made_private() {}
    pub struct Hides { pub a: u8, b: u8 }
    impl Hides { pub fn method() {} }
    pub enum LosesVariant { A, B }

    pub const VALUE: u8 = 1;
    pub struct Opaque { pub a: u8, b: u8 }
    #[non_exhaustive]
    pub enum Open { A }
    pub struct Moved { pub a: u8 }
    pub fn takes_moved<T: Clone>(old_name: Moved, _: T) {}
    #[cfg(feature = "testing")]
    pub fn for_tests() {}
}

#[cfg(new)]
mod new {
    // rejected: removed
    pub fn parameter(_: u16) {} // rejected: parameter
    pub fn result() -> Option<u16> {} // rejected: result
    pub fn bound<T: Copy>(_: T) {} // rejected: bound
    pub fn constant() {} // rejected: constant
    pub fn asynchronous() {} // rejected: asynchronous
    pub const TYPED: u16 = 1; // rejected: TYPED
    pub struct Field { pub a: u16 } // rejected: Field.a
    pub struct GainsField { pub a: u8, pub b: u8 } // rejected: GainsField
    pub struct GainsPrivateField { pub a: u8, b: u8 } // rejected: GainsPrivateField
    pub struct GainsTupleField(pub u8, pub u8); // rejected: GainsTupleField
    #[non_exhaustive]
    pub struct ClosedStruct { pub a: u8 } // rejected: ClosedStruct
    #[non_exhaustive]
    pub enum ClosedEnum { A } // rejected: ClosedEnum
    pub enum GainsVariant { A, B } // rejected: GainsVariant
    pub enum Variants {
        GainsField { a: u8, b: u8 }, // rejected: Variants::GainsField
        #[non_exhaustive]
        Closed { a: u8 }, // rejected: Variants::Closed
        Payload(u16), // rejected: Variants::Payload.0
    }
    pub struct LosesDerive(u8); // rejected: LosesDerive
    pub struct LosesSend(*const u8); // rejected: LosesSend
    pub struct LosesFrom(u8); // rejected: LosesFrom
    pub struct Methods(u8);
    impl Methods { pub fn receiver(&mut self) {} } // rejected: Methods::receiver
    pub trait Trait {
        fn loses_default(&self); // rejected: Trait::loses_default
        fn gains_default(&self) {}
        fn required(&self); // rejected: Trait::required
        fn provided(&self) {}
    }
    pub trait GainsSupertrait: Send {} // rejected: GainsSupertrait
    pub fn unnameable() -> hidden::Unnameable {}
    mod hidden {
        pub struct Unnameable { pub a: u16 } // rejected: _::Unnameable.a
        pub struct Internal { pub a: u8 }
    }
    pub(crate) fn made_private() {} // rejected: made_private
    pub struct Hides { a: u8, b: u8 } // rejected: Hides.a
    impl Hides { pub(crate) fn method() {} } // rejected: Hides::method
    pub enum LosesVariant { A } // rejected: LosesVariant // rejected: LosesVariant::B

    pub const VALUE: u8 = 2;
    #[derive(Clone)]
    pub struct Opaque { pub a: u8, pub c: u8, d: String }
    #[non_exhaustive]
    pub enum Open {
        A,
        Tuple(u8),
        Fields { a: u8 }, // rejected: Open::Fields
        #[non_exhaustive]
        OpenFields { a: u8 },
    }
    pub mod elsewhere { pub struct Renamed { pub a: u8 } }
    #[doc(hidden)]
    pub use elsewhere::Renamed as Moved;
    pub const fn takes_moved<T>(new_name: elsewhere::Renamed, _: T) where T: Clone {}

    pub struct NewStruct { pub a: u8 } // rejected: NewStruct
    pub struct NewTuple(pub u8); // rejected: NewTuple
    pub enum NewEnum { A } // rejected: NewEnum
    #[non_exhaustive]
    pub struct NewOpen { pub a: u8 }
    pub struct NewOpaque(u8);
    pub(crate) struct NewPrivate { pub a: u8 }
    impl From<NewPrivate> for NewOpaque { fn from(_: NewPrivate) -> Self {} }
    impl NewOpaque { fn private(_: hidden::Internal) {} }
    pub trait NewTrait { fn required(&self); }
}

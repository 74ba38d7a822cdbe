//! Mutants: deliberate bugs that show that the tests would detect them.
//!
//! A mutant is a single wrong decision, placed where the right one is made. Mutants exist only in
//! tests and in builds with debug assertions, where only a call of `activate` enables one. In all
//! other builds, [`is_active`] is false at compile time.
//!
//! A rule has a mutant only if breaking it causes lost or stale data, wrong access, or a lack of
//! progress. The test of a rule that only saves time asserts a counter instead.
//!
//! The assertions on outgoing quorum blocks, roots and grants are off while a mutant is active, so
//! that its effect reaches the checker that it tests.

/// Places a mutant, as a statement of its own. The code around it reads as it would without it.
///
/// | form | effect while the mutant is active |
/// |---|---|
/// | `mutant!(Name => return Ok(()));` | evaluates the expression |
/// | `mutant!(Name => let is_due = true);` | shadows a variable with a wrong value |
/// | `mutant!(Name if size == 0 => ...);` | either of these, if the condition holds |
#[macro_export]
macro_rules! mutant {
    ($name:ident $(if $guard:expr)? => let $variable:ident = $wrong:expr) => {
        let is_active = $crate::mutant::is_active($crate::mutant::Mutant::$name) $(&& $guard)?;
        let $variable = if is_active { $wrong } else { $variable };
    };
    ($name:ident $(if $guard:expr)? => $effect:expr) => {
        if $crate::mutant::is_active($crate::mutant::Mutant::$name) $(&& $guard)? {
            $effect;
        }
    };
}

macro_rules! mutants {
    ($( $(#[$doc:meta])* $mutant:ident, )*) => {
        /// A deliberate bug.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Mutant { $( $(#[$doc])* $mutant, )* }

        impl Mutant {
            /// All mutants.
            pub const ALL: &[Mutant] = &[ $( Mutant::$mutant, )* ];
        }
    };
}

mod list;

pub use list::Mutant;

// The switch needs std, which a target without an operating system lacks.
#[cfg(any(test, all(debug_assertions, unix)))]
mod switch {
    extern crate std;

    use super::Mutant;
    use std::cell::Cell;

    std::thread_local! {
        static ACTIVE: Cell<Option<Mutant>> = const { Cell::new(None) };
    }

    /// Activates a mutant, or none, for the nodes of this thread.
    pub fn activate(mutant: Option<Mutant>) {
        ACTIVE.set(mutant);
    }

    /// Whether the mutant is active on this thread.
    #[inline]
    #[must_use]
    pub fn is_active(mutant: Mutant) -> bool {
        ACTIVE.get() == Some(mutant)
    }

    /// Whether any mutant is active on this thread.
    #[must_use]
    pub fn is_any_active() -> bool {
        ACTIVE.get().is_some()
    }
}

cfg_select! {
    any(test, all(debug_assertions, unix)) => {
        pub use switch::{activate, is_active, is_any_active};
    }
    _ => {
        /// Always false: this build has no mutants.
        #[must_use]
        pub const fn is_any_active() -> bool {
            false
        }

        /// Always false: this build has no mutants.
        #[must_use]
        pub const fn is_active(_: Mutant) -> bool {
            false
        }
    }
}

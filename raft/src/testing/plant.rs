//! The switch for planted bugs: deliberate violations of safety rules, which prove that a checker can detect a fault.
//!
//! A bug is planted with `if plant::is("name") { .. }` and registered in the `PLANTS` list of its own crate. Without
//! the `plant` feature, [`is`] is a constant `false` and the planted code is compiled out.

#[cfg(feature = "plant")]
mod active {
    use std::sync::Mutex;
    static ACTIVE: Mutex<Option<String>> = Mutex::new(None);

    /// Enables the named bug for the whole process. `None` disables all bugs.
    pub fn set(name: Option<&str>) {
        *ACTIVE.lock().expect("nothing panics under this lock") = name.map(str::to_owned);
    }

    /// Whether this bug is enabled.
    pub fn is(name: &str) -> bool {
        ACTIVE.lock().expect("nothing panics under this lock").as_deref() == Some(name)
    }
}
#[cfg(feature = "plant")]
pub use active::{is, set};

/// Whether this bug is enabled: never, in this build.
#[cfg(not(feature = "plant"))]
#[inline(always)]
pub const fn is(_name: &str) -> bool {
    false
}

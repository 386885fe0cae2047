//! Builds large values where they are stored.
//!
//! A message, an update or an apply task with a run takes about 160 bytes. `Vec::push` needs its argument before it
//! knows the destination, so the value is built on the stack and then copied by a call of `memcpy`.

/// Appends the value that `make` returns, which is called once there is room for it.
#[inline(always)]
pub fn push_with<T>(items: &mut Vec<T>, make: impl FnOnce() -> T) {
    items.extend(std::iter::once_with(make));
}

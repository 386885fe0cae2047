//! Lazily allocated storage for state that is usually empty.
//!
//! Invariant: a [`LazyBox`] behaves like the value that it holds. Reading never allocates, but mutable access does, so
//! hot paths check before they write.

use std::hash::{Hash, Hasher};
use std::ops::{Deref, DerefMut};

/// A type with a constant empty value that can be borrowed without allocating.
pub trait Emptied: Default + Sized + 'static {
    /// The empty value; equal to the default value.
    const EMPTY: &'static Self;

    /// Whether this value is equivalent to the empty value.
    fn is_emptied(&self) -> bool;
}

/// A `T` that is allocated on the first write.
pub struct LazyBox<T: Emptied>(Option<Box<T>>);

impl<T: Emptied> LazyBox<T> {
    /// The value, if it is allocated.
    pub fn get(&self) -> Option<&T> {
        self.0.as_deref()
    }

    /// The value, if it is allocated.
    pub fn get_mut(&mut self) -> Option<&mut T> {
        self.0.as_deref_mut()
    }

    /// Prefetches the value, if it is allocated.
    #[inline]
    pub fn prefetch(&self) {
        self.0.as_deref().into_iter().for_each(crate::prefetch::prefetch);
    }

    /// Whether the value is empty. Cheap if it is not allocated.
    pub fn is_empty(&self) -> bool {
        self.0.as_deref().is_none_or(T::is_emptied)
    }

    /// Frees the allocation if the value is empty.
    pub fn shrink(&mut self) {
        if self.0.as_deref().is_some_and(T::is_emptied) {
            self.0 = None;
        }
    }

    /// Takes the value and leaves the empty value in its place.
    pub fn take(&mut self) -> T {
        self.0.take().map_or_else(T::default, |held| *held)
    }
}

/// A pool of allocations that move between the boxes in use. With thousands of mostly empty boxes, the pool keeps the
/// allocations few, so that they stay in the CPU cache.
#[derive(Debug, Default)]
pub struct BoxPool<T>(Vec<Box<T>>);

impl<T: Emptied> BoxPool<T> {
    /// The most allocations kept.
    const SPARES_MAX: usize = 1024;

    /// Gives the box a spare allocation from the pool, unless the box already has an allocation.
    pub fn fill(&mut self, lazy: &mut LazyBox<T>) {
        if lazy.0.is_none() {
            lazy.0 = self.0.pop();
        }
    }

    /// Moves the box's allocation into the pool if the box's value is empty.
    #[inline]
    pub fn recycle(&mut self, lazy: &mut LazyBox<T>) {
        if let Some(spare) = lazy.0.take_if(|value| value.is_emptied())
            && self.0.len() < Self::SPARES_MAX
        {
            self.0.push(spare);
        }
    }
}

impl<T: Emptied> Default for LazyBox<T> {
    fn default() -> Self {
        Self(None)
    }
}

impl<T: Emptied> From<T> for LazyBox<T> {
    fn from(value: T) -> Self {
        if value.is_emptied() { Self(None) } else { Self(Some(Box::new(value))) }
    }
}

impl<T: Emptied> Deref for LazyBox<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.0.as_deref().unwrap_or(T::EMPTY)
    }
}

impl<T: Emptied> DerefMut for LazyBox<T> {
    fn deref_mut(&mut self) -> &mut T {
        self.0.get_or_insert_default()
    }
}

impl<T: Emptied + Clone> Clone for LazyBox<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T: Emptied + std::fmt::Debug> std::fmt::Debug for LazyBox<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        (**self).fmt(f)
    }
}

/// Compares the values, whether or not they are allocated.
impl<T: Emptied + PartialEq> PartialEq for LazyBox<T> {
    fn eq(&self, other: &Self) -> bool {
        **self == **other
    }
}

impl<T: Emptied + Eq> Eq for LazyBox<T> {}

impl<T: Emptied + Hash> Hash for LazyBox<T> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (**self).hash(state);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    struct Numbers(Vec<u64>);

    impl Numbers {
        fn is_empty(&self) -> bool {
            self.0.is_empty()
        }

        fn push(&mut self, number: u64) {
            self.0.push(number);
        }
    }

    impl Emptied for Numbers {
        const EMPTY: &'static Self = &Self(Vec::new());

        fn is_emptied(&self) -> bool {
            self.0.is_empty()
        }
    }

    #[test]
    fn a_spare_takes_memory_only_while_it_differs_from_empty() {
        let mut spare = LazyBox::<Numbers>::default();
        assert!(Numbers::is_empty(&spare) && spare.get_mut().is_none(), "reading allocates nothing");
        Numbers::push(&mut spare, 7);
        assert_eq!(*spare, Numbers(vec![7]));
        spare.shrink();
        assert!(spare.get_mut().is_some(), "what is not empty is kept");
        let written = spare.clone();
        spare.get_mut().expect("kept").0.clear();
        assert_ne!(spare, written);
        assert_eq!(spare, LazyBox::default());
        spare.shrink();
        assert!(spare.get_mut().is_none());
    }

    #[test]
    fn taking_a_spare_leaves_it_empty() {
        let mut spare = LazyBox::from(Numbers(vec![1]));
        assert_eq!(spare.take(), Numbers(vec![1]));
        assert_eq!(spare.take(), Numbers::default());
    }
}

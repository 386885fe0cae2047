//! The keys of the model, and sets of them.

use std::ops::{BitAnd, BitOr, Sub};

pub(super) const KEYS: usize = 3;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Keys(u8);

impl Keys {
    pub(super) const NONE: Self = Self(0);
    pub(super) const ALL: Self = Self((1 << KEYS) - 1);

    pub(super) const fn of(key: usize) -> Self {
        Self(1 << key)
    }

    pub(super) const fn and(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    pub(super) fn has(self, key: usize) -> bool {
        self.covers(Self::of(key))
    }

    pub(super) fn covers(self, other: Self) -> bool {
        (other - self).is_empty()
    }

    pub(super) fn is_empty(self) -> bool {
        self == Self::NONE
    }

    pub(super) fn first(self) -> Option<usize> {
        self.iter().next()
    }

    pub(super) fn iter(self) -> impl Iterator<Item = usize> {
        (0..KEYS).filter(move |key| self.has(*key))
    }

    pub(super) fn filter(self, keeps: impl Fn(usize) -> bool) -> Self {
        self.iter().filter(|key| keeps(*key)).collect()
    }
}

impl FromIterator<usize> for Keys {
    fn from_iter<I: IntoIterator<Item = usize>>(keys: I) -> Self {
        keys.into_iter().map(Self::of).fold(Self::NONE, Self::and)
    }
}

impl BitOr for Keys {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        self.and(other)
    }
}

impl BitAnd for Keys {
    type Output = Self;

    fn bitand(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }
}

impl Sub for Keys {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }
}

//! A queue that stores its first item inline. Most queues of a replica hold at most one item.
//!
//! Invariant: there are later items only if there is a first one.

use std::collections::VecDeque;

/// A first-in, first-out queue that allocates for its second item.
#[derive(Debug)]
pub struct ShortQueue<T> {
    first: Option<T>,
    later: Option<VecDeque<T>>,
}

impl<T> ShortQueue<T> {
    pub(crate) const fn new() -> Self {
        Self { first: None, later: None }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.first.is_none()
    }

    pub(crate) fn len(&self) -> usize {
        if self.is_empty() { 0 } else { 1 + self.later.as_ref().map_or(0, VecDeque::len) }
    }

    pub(crate) fn front(&self) -> Option<&T> {
        self.first.as_ref()
    }

    pub(crate) fn front_mut(&mut self) -> Option<&mut T> {
        self.first.as_mut()
    }

    #[inline]
    pub(crate) fn get(&self, at: usize) -> Option<&T> {
        if at == 0 { self.front() } else { self.later.as_ref()?.get(at - 1) }
    }

    #[inline]
    pub(crate) fn get_mut(&mut self, at: usize) -> Option<&mut T> {
        if at == 0 { self.front_mut() } else { self.later.as_mut()?.get_mut(at - 1) }
    }

    #[inline]
    pub(crate) fn iter(&self) -> impl Iterator<Item = &T> {
        (0..).map_while(|at| self.get(at))
    }

    pub(crate) fn position(&self, matches: impl FnMut(&T) -> bool) -> Option<usize> {
        self.iter().position(matches)
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.first.iter_mut().chain(self.later.iter_mut().flatten())
    }

    #[inline(always)]
    pub(crate) fn push_back(&mut self, item: T) {
        match self.first {
            None => self.first = Some(item),
            Some(_) => self.push_later(item),
        }
    }

    #[inline(never)]
    fn push_later(&mut self, item: T) {
        self.later.get_or_insert_default().push_back(item);
    }

    #[inline(always)]
    pub(crate) fn pop_front(&mut self) -> Option<T> {
        let first = self.first.take();
        self.refill();
        first
    }

    /// Drops the first item without moving it.
    #[inline(always)]
    pub(crate) fn drop_front(&mut self) {
        self.first = None;
        self.refill();
    }

    #[inline(always)]
    fn refill(&mut self) {
        if let Some(later) = self.later.as_mut().filter(|later| !later.is_empty()) {
            advance(&mut self.first, later);
        }
    }

    #[inline]
    pub(crate) fn remove(&mut self, at: usize) -> Option<T> {
        if at == 0 { self.pop_front() } else { self.later.as_mut()?.remove(at - 1) }
    }

    /// Visits the items in order, and drops those for which `keeps` is false.
    pub(crate) fn retain_mut(&mut self, mut keeps: impl FnMut(&mut T) -> bool) {
        let keeps_first = self.first.as_mut().is_none_or(&mut keeps);
        if let Some(later) = &mut self.later {
            later.retain_mut(keeps);
        }
        if !keeps_first {
            self.drop_front();
        }
    }

    /// Takes all items.
    pub(crate) fn take(&mut self) -> VecDeque<T> {
        let mut items = self.later.take().unwrap_or_default();
        if let Some(first) = self.first.take() {
            items.push_front(first);
        }
        items
    }

    /// Frees unused capacity.
    pub(crate) fn shrink_to_fit(&mut self) {
        self.later.iter_mut().for_each(VecDeque::shrink_to_fit);
    }
}

impl<T> Default for ShortQueue<T> {
    fn default() -> Self {
        Self::new()
    }
}

impl<T> From<VecDeque<T>> for ShortQueue<T> {
    fn from(mut items: VecDeque<T>) -> Self {
        Self { first: items.pop_front(), later: Some(items) }
    }
}

impl<T> FromIterator<T> for ShortQueue<T> {
    fn from_iter<I: IntoIterator<Item = T>>(items: I) -> Self {
        VecDeque::from_iter(items).into()
    }
}

impl<T> IntoIterator for ShortQueue<T> {
    type Item = T;
    type IntoIter = std::iter::Chain<std::option::IntoIter<T>, std::collections::vec_deque::IntoIter<T>>;

    fn into_iter(self) -> Self::IntoIter {
        self.first.into_iter().chain(self.later.unwrap_or_default())
    }
}

#[inline(never)]
fn advance<T>(first: &mut Option<T>, later: &mut VecDeque<T>) {
    *first = later.pop_front();
    if later.is_empty() {
        // Rewinds the ring buffer, so that a buffer that a backlog has enlarged stays in the CPU cache.
        later.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use longboat_raft::Rng;

    #[test]
    fn behaves_like_a_deque() {
        let (mut rng, mut queue, mut model) = (Rng::new(1), ShortQueue::new(), VecDeque::new());
        for step in 0..5_000_usize {
            let at = rng.below(4) as usize;
            match rng.below(10) {
                0 => assert_eq!(queue.pop_front(), model.pop_front()),
                1 => assert_eq!(queue.remove(at), model.remove(at)),
                2 => {
                    queue.drop_front();
                    model.pop_front();
                }
                3 => {
                    queue.retain_mut(|item| *item % 4 != at);
                    model.retain(|item| *item % 4 != at);
                }
                4 => queue = queue.take().into(),
                5 => queue = queue.into_iter().collect(),
                _ => {
                    queue.push_back(step);
                    model.push_back(step);
                }
            }
            assert!(queue.iter().eq(&model) && queue.iter_mut().eq(&mut model), "step {step}");
            assert_eq!((queue.len(), queue.get_mut(at)), (model.len(), model.get_mut(at)), "step {step}");
        }
    }
}

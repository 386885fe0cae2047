//! The rows that one command has written. Most commands write a single row, which needs no tree.

use crate::model::span::Span;
use crate::model::store::Order;
use crate::model::store::overlay::{Overlay, Written};
use std::collections::BTreeMap;

/// `None` is a deletion.
type Value = Option<Vec<u8>>;

/// At most one of its fields has rows.
#[derive(Default)]
pub(super) struct Writes {
    only: Option<Written>,
    several: BTreeMap<Vec<u8>, Value>,
}

impl Writes {
    pub(super) fn get(&self, key: &[u8]) -> Option<&Value> {
        match &self.only {
            Some((only, value)) => (only == key).then_some(value),
            None => self.several.get(key),
        }
    }

    pub(super) fn insert(&mut self, key: Vec<u8>, value: Value) {
        if self.only.is_none() && self.several.is_empty() {
            self.only = Some((key, value));
        } else {
            self.several.extend(self.only.take());
            self.several.insert(key, value);
        }
    }

    pub(super) fn remove(&mut self, span: &Span) {
        self.only.take_if(|(key, _)| span.contains(key));
        self.several.retain(|key, _| !span.contains(key));
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&Vec<u8>, &Value)> {
        self.only.iter().map(|(key, value)| (key, value)).chain(&self.several)
    }
}

impl Overlay for &Writes {
    fn first(&self, span: &Span, order: Order) -> Option<Written> {
        if let Some(only @ (key, _)) = &self.only {
            return span.contains(key).then(|| only.clone());
        }
        let mut rows = self.several.range::<[u8], _>(span.bounds());
        let (key, value) = if order == Order::Descending { rows.next_back() } else { rows.next() }?;
        Some((key.clone(), value.clone()))
    }
}

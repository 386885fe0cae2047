//! The methods of a handle whose machine is [`Kv`].

use super::call::Call;
use super::{Outcomes, Ranges};
use crate::model::kv::{Kv, KvCommand, KvOutput};
use crate::model::span::Span;

impl Ranges<Kv> {
    /// Returns a key's value.
    pub fn get(&self, key: impl Into<Vec<u8>>) -> Call<Option<Vec<u8>>> {
        self.read(key.into())
    }

    /// Sets a key's value.
    pub fn put(&self, key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>) -> Call<()> {
        self.write_then(KvCommand::Put { key: key.into(), value: value.into() }, drop)
    }

    /// Deletes a key, and returns whether it existed.
    pub fn delete(&self, key: impl Into<Vec<u8>>) -> Call<bool> {
        self.write_then(KvCommand::Delete { key: key.into() }, |output| output == KvOutput::Done)
    }

    /// Returns the value of each key. See [`Ranges::read_many`].
    pub fn get_many(&self, keys: impl IntoIterator<Item = impl Into<Vec<u8>>>) -> Call<Outcomes<Option<Vec<u8>>>> {
        self.read_many(keys.into_iter().map(Into::into))
    }

    /// Sets the value of each key. It is not atomic: see [`Ranges::write_many`].
    pub fn put_many(
        &self,
        rows: impl IntoIterator<Item = (impl Into<Vec<u8>>, impl Into<Vec<u8>>)>,
    ) -> Call<Outcomes<()>> {
        let puts = rows.into_iter().map(|(key, value)| KvCommand::Put { key: key.into(), value: value.into() });
        self.write_many_then(puts, drop)
    }

    /// Deletes each key, and returns whether it existed. It is not atomic: see [`Ranges::write_many`].
    pub fn delete_many(&self, keys: impl IntoIterator<Item = impl Into<Vec<u8>>>) -> Call<Outcomes<bool>> {
        let deletions = keys.into_iter().map(|key| KvCommand::Delete { key: key.into() });
        self.write_many_then(deletions, |output| output == KvOutput::Done)
    }

    /// Sets a key to `value` if its current value is `expected`, and returns whether the value matched. `None` stands
    /// for a missing key.
    pub fn compare_and_set(
        &self,
        key: impl Into<Vec<u8>>,
        expected: Option<&[u8]>,
        value: Option<&[u8]>,
    ) -> Call<bool> {
        let (key, expected, value) = (key.into(), expected.map(<[u8]>::to_vec), value.map(<[u8]>::to_vec));
        self.write_then(KvCommand::CompareAndSet { key, expected, value }, |output| output == KvOutput::Done)
    }

    /// Deletes the keys of `span`. The deletion is atomic in each range, but not across ranges.
    pub fn delete_span(&self, span: impl Into<Span>) -> Call<()> {
        self.write_across_then(span.into(), KvCommand::DeleteSpan, drop)
    }
}

//! `Outcomes`: the result of each item of a batch.

use crate::client::call::Access;
use crate::model::error::{Error, Result};
use std::ops::Deref;

/// The result of each item of a batch, in the order of the items. `Outcomes` dereferences to a slice of the results.
///
/// # Examples
/// ```
/// # use longboat_ranges::{Error, Kv, Ranges};
/// # fn example(kv: Ranges<Kv>) -> Result<(), Error> {
/// kv.put_many([("ada", "1815"), ("alan", "1912")]).wait()?.all()?;
/// for year in kv.get_many(["ada", "grace"]).wait()? {
///     println!("{:?}", year?);
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use = "any item may have failed; call `all`, or check each result"]
pub struct Outcomes<T> {
    results: Vec<Result<T>>,
    access: Access,
}

impl<T> Outcomes<T> {
    pub(super) fn new(results: Vec<Result<T>>, access: Access) -> Self {
        Self { results, access }
    }

    /// Returns the values of all items.
    ///
    /// # Errors
    /// Returns the error of the first item that failed. The error's [`may_have_applied`](Error::may_have_applied) is
    /// set if any item may have been applied, or if any write succeeded. If the flag is not set, you can safely repeat
    /// the whole batch.
    pub fn all(self) -> Result<Vec<T>, Error> {
        let has_effect = |result: &Result<T>| result.as_ref().err().is_none_or(|error| error.may_have_applied);
        let may_have_applied = self.access == Access::Write && self.results.iter().any(has_effect);
        self.results.into_iter().collect::<Result<_>>().map_err(|error| Error { may_have_applied, ..error })
    }
}

impl<T> Deref for Outcomes<T> {
    type Target = [Result<T, Error>];

    fn deref(&self) -> &Self::Target {
        &self.results
    }
}

impl<T> IntoIterator for Outcomes<T> {
    type Item = Result<T, Error>;
    type IntoIter = std::vec::IntoIter<Self::Item>;

    fn into_iter(self) -> Self::IntoIter {
        self.results.into_iter()
    }
}

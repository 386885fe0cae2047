//! Lists the watches of a key space, from the cursors of its ranges.

use crate::client::Ranges;
use crate::client::call::{Access, Call};
use crate::model::error::Error;
use crate::model::machine::RangeMachine;
use crate::model::span::Span;
use longboat_cluster::stream::{cursors, watch_name};
use std::collections::BTreeMap;

/// An entry of [`Ranges::watches`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct WatchInfo {
    /// The watch's name.
    pub name: String,
    /// The keys from the first to the last range that has the watch. This is the span with which the watch was created,
    /// unless its creation or removal has failed half way, or a range at its end was lost.
    pub span: Span,
    /// The size of the commands that the watch has not acknowledged, over all ranges.
    pub lag_bytes: u64,
    /// Whether a range has discarded unacknowledged commands, so that the watch fails with
    /// [`ErrorKind::Gap`](crate::ErrorKind::Gap).
    pub is_expired: bool,
}

impl<M: RangeMachine> Ranges<M> {
    /// Lists the watches of the key space, ordered by name. The call asks every range, so each range needs a quorum.
    pub fn watches(&self) -> Call<Vec<WatchInfo>> {
        let this = self.clone();
        self.call(Access::Read, async move {
            let (mut watches, mut rest) = (BTreeMap::<String, WatchInfo>::new(), Some(Span::ALL));
            while let Some(keys) = &rest {
                let (group, _) = this.describe(keys.start()).await?;
                let found = cursors(&this.router.rpc, group, this.timeout).await;
                // The range may have merged into its neighbour meanwhile.
                let (owner, range) = this.describe(keys.start()).await?;
                if owner != group {
                    continue;
                }
                let span = range.descriptor.span;
                for cursor in found.map_err(Error::of_stream)? {
                    let Some(name) = watch_name(&cursor.name).map(str::to_owned) else { continue };
                    let new = WatchInfo { name, span: span.clone(), lag_bytes: 0, is_expired: false };
                    let watch = watches.entry(cursor.name).or_insert(new);
                    watch.span = Span::new(watch.span.start().to_vec(), span.end().map(<[u8]>::to_vec));
                    watch.lag_bytes += cursor.lag_bytes;
                    watch.is_expired |= cursor.expired;
                }
                rest = keys.beyond(&span);
            }
            let mut watches = Vec::from_iter(watches.into_values());
            watches.sort_by(|one, other| (&one.name, one.span.start()).cmp(&(&other.name, other.span.start())));
            Ok(watches)
        })
    }
}

//! Runs blocking calls on several threads, and waits for all of them.

use parking_lot::Mutex;
use std::panic::resume_unwind;
use std::thread::Builder;

/// Maps `items` on up to `threads` threads, including the caller's, and returns the results in the order of the items.
/// Uses fewer threads if the operating system refuses to start more. A panic of `call` reaches the caller.
pub fn map_in_parallel<T: Send, R: Send>(items: Vec<T>, threads: usize, call: impl Fn(T) -> R + Sync) -> Vec<R> {
    let further_threads = threads.min(items.len()).saturating_sub(1);
    if further_threads == 0 {
        return items.into_iter().map(call).collect();
    }
    let items = Mutex::new(items.into_iter().enumerate());
    let work = || Vec::from_iter(std::iter::from_fn(|| items.lock().next()).map(|(at, item)| (at, call(item))));
    let mut results = std::thread::scope(|scope| {
        let spawn = |_| Builder::new().name("lb-start".to_owned()).spawn_scoped(scope, work).ok();
        let spawned: Vec<_> = (0..further_threads).map_while(spawn).collect();
        let mut results = work();
        for thread in spawned {
            results.extend(thread.join().unwrap_or_else(|panic| resume_unwind(panic)));
        }
        results
    });
    results.sort_unstable_by_key(|(at, _)| *at);
    results.into_iter().map(|(_, result)| result).collect()
}

//! The cost of a request depends neither on the number of ranges nor on the number of handles.

use crate::support::*;
use longboat_ranges::Kv;
use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::task::{Context, Wake, Waker};
use testkit::Hosts;

struct Unused;

#[expect(clippy::manual_noop_waker, reason = "the test counts the clones of this waker")]
impl Wake for Unused {
    fn wake(self: Arc<Self>) {}
}

#[test]
fn a_watch_does_not_poll_its_idle_ranges() {
    let (hosts, _stores) = start_in_memory(1, manual_store(NEVER));
    let kv = create::<Kv>(&hosts, "kv", 1);
    (1..20).for_each(|number| kv.split_at(key(number)).wait().unwrap());
    let mut watch = kv.watch("all", ..).wait().unwrap();
    for number in [3, 17, 3] {
        kv.put(key(number), "").wait().unwrap();
        assert_eq!(watch.next().unwrap().unwrap().group, range_of(&kv, &key(number)).group);
        watch.ack().wait().unwrap();
    }

    // Every pending future that `recv` polls keeps a clone of the waker, so the clones count those futures.
    let task = Arc::new(Unused);
    assert!(pin!(watch.recv()).poll(&mut Context::from_waker(&Waker::from(Arc::clone(&task)))).is_pending());
    assert!(Arc::strong_count(&task) <= 2, "{} wakers", Arc::strong_count(&task) - 1);
}

#[test]
fn new_handles_share_the_routes_of_their_host() {
    const BOUNDARY: &str = "only answers about routes have this key";
    const READS: usize = 200;
    let hosts = Hosts::in_memory(2, |setup| install(setup, manual_store(NEVER)));
    hosts.connected();
    create::<Kv>(&hosts, "kv", 1).split_at(BOUNDARY).wait().unwrap();
    kv(&hosts[2]).put("a", "1").wait().unwrap();

    let answers = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&answers);
    hosts.network().intercept(move |_, to, frame| {
        let has_route = to == 2 && frame.windows(BOUNDARY.len()).any(|bytes| bytes == BOUNDARY.as_bytes());
        counter.fetch_add(usize::from(has_route), SeqCst);
        false
    });
    (0..READS).for_each(|_| assert_eq!(kv(&hosts[2]).get("a").wait().unwrap(), Some("1".into())));
    // Some reads are allowed a route lookup: cluster surveys also contain the key, and a slow read looks up its route
    // again.
    assert!(answers.load(SeqCst) < READS / 2, "{answers:?} answers");
}

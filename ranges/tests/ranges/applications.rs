//! A job queue and a secondary index, built as the guide describes, while their ranges split and merge.

use crate::support::*;
use longboat_ranges::{Abort, Kv, KvCommand, RangeMachine, Rows, Span};
use serde::{Deserialize, Serialize};
use testkit::TIMEOUT;

/// Jobs are rows under their sequence numbers, so one queue spans many ranges.
struct Jobs;

#[derive(Debug, Serialize, Deserialize)]
enum Job {
    Append(usize),
    Take(usize),
}

impl RangeMachine for Jobs {
    type Command = Job;
    /// Whether the job was in the queue.
    type Output = bool;
    type Query = Span;
    type Answer = usize;
    const NAME: &str = "jobs";

    fn command_span((Job::Append(number) | Job::Take(number)): &Job) -> Span {
        Span::key(key(*number))
    }

    fn query_span(span: &Span) -> Span {
        span.clone()
    }

    fn apply(rows: &mut Rows, job: Job) -> Result<bool, Abort> {
        let key = rows.span().start().to_vec();
        let exists = rows.get(&key)?.is_some();
        match job {
            Job::Append(number) => rows.put(key, number.to_string())?,
            Job::Take(_) if exists => rows.delete(key)?,
            Job::Take(_) => {}
        }
        Ok(exists)
    }

    fn lookup(rows: &Rows, span: Span) -> Result<usize, Abort> {
        rows.scan(span).try_fold(0, |count, row| row.map(|_| count + 1))
    }
}

#[test]
fn a_queue_hands_each_job_to_one_of_two_consumers_while_it_shrinks() {
    const JOBS: usize = 60;
    let hosts = start(1, |_| manual_store(NEVER).space::<Jobs>("jobs"));
    let (jobs, boundaries) = (create::<Jobs>(&hosts, "jobs", 1), [10, 20, 30, 40, 50].map(key));
    (0..JOBS).for_each(|number| assert!(!jobs.write(Job::Append(number)).wait().unwrap()));
    boundaries.iter().for_each(|boundary| divide(&jobs, boundary));
    let consume = || {
        let (mut taken, mut last) = (Vec::new(), Vec::new());
        while let Some((key, job)) = jobs.scan(last..).page_rows(1).next().map(Result::unwrap) {
            let number = String::from_utf8(job).unwrap().parse().unwrap();
            last = key;
            taken.extend(jobs.write(Job::Take(number)).wait().unwrap().then_some(number));
        }
        taken
    };
    let mut taken = std::thread::scope(|scope| {
        let consumers = [(); 2].map(|()| scope.spawn(consume));
        boundaries.iter().for_each(|boundary| jobs.merge_at(boundary.clone()).wait().unwrap());
        consumers.map(|consumer| consumer.join().unwrap()).concat()
    });
    taken.sort_unstable();
    assert_eq!(taken, Vec::from_iter(0..JOBS));
    assert_eq!(jobs.read_across(.., |part| part).wait().unwrap(), [0]);
}

#[test]
fn an_index_follows_its_table_through_splits_and_merges() {
    const USERS: usize = 8;
    let hosts = start(1, |_| manual_store(NEVER).space::<Kv>("index"));
    let (users, index) = (create::<Kv>(&hosts, "kv", 1), create::<Kv>(&hosts, "index", 1));
    let entry = |key: &[u8], value: &[u8]| [b"v/", value, b"/", key].concat();
    for round in 0..3 {
        let mut watch = users.watch("city", ..).wait().unwrap();
        for user in 0..USERS {
            users.put(key(user), "Oslo").wait().unwrap();
            if user == 2 + round {
                divide(&users, &key(user));
            }
            let city = [Some(&b"Bergen"[..]), Some(b"Molde"), None][(user + round) % 3];
            assert!(users.compare_and_set(key(user), Some(b"Oslo"), city).wait().unwrap());
        }
        for _ in 0..2 * USERS {
            let (key, value) = match watch.next_timeout(TIMEOUT).unwrap().unwrap().command.unwrap() {
                KvCommand::Put { key, value } => (key, Some(value)),
                KvCommand::CompareAndSet { key, value, .. } => (key, value),
                other => panic!("{other:?}"),
            };
            // A change lacks the old value, so the index has a row that maps the key back to that value.
            let back = [b"k/", &key[..]].concat();
            if let Some(old) = index.get(back.clone()).wait().unwrap() {
                index.delete(old).wait().unwrap();
            }
            if let Some(value) = value {
                index.put(back, entry(&key, &value)).wait().unwrap();
                index.put(entry(&key, &value), "").wait().unwrap();
            }
        }
        watch.ack().wait().unwrap();
        users.merge_at(key(2 + round)).wait().unwrap();
        let mut expected = Vec::from_iter(collect(users.scan(..)).iter().map(|(key, value)| entry(key, value)));
        expected.sort();
        assert_eq!(Vec::from_iter(collect(index.scan(Span::prefix("v/"))).into_iter().map(|row| row.0)), expected);
    }
}
